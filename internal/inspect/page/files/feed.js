import {Locked} from './api.js'

// A response may take 3 s if a peer hangs, so a value is old only when it is overdue by much more.
export const graceSeconds = 8

// A Feed polls the API, and knows how old its value is.
export class Feed {
  value // of the last request that succeeded
  at // when that was, in ms
  error // of the last request, if it failed
  #begun = 0 // counts requests
  #applied = 0 // the number of the latest request that has ended

  // load fetches a value, and onChange is called after each request.
  constructor(seconds, load, onChange) { Object.assign(this, {seconds, load, onChange}) }

  // isOld says that the value may no longer be true: a request has failed or hangs, or the tab has slept.
  get isOld() { return !!this.value && (!!this.error || Date.now() - this.at > 1000 * (this.seconds + graceSeconds)) }

  // poll refreshes the value now and then repeatedly, but not while the page is hidden.
  async poll() {
    try {
      if (!document.hidden) await this.refresh()
    } finally {
      setTimeout(() => this.poll(), 1000 * this.seconds)
    }
  }

  async refresh() {
    const number = ++this.#begun
    const result = await this.load().then(
      value => ({value, at: Date.now(), error: undefined}),
      error => ({error: this.error instanceof Locked ? this.error : error})) // no other failure makes the secret right
    if (number < this.#applied) return // a later request has overtaken this one
    this.#applied = number
    Object.assign(this, result)
    this.onChange()
  }
}
