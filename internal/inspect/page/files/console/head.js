// Converts the position of a point on the face to a selected tile. This file does not use the camera.

// Dwell presses the selected tile after it has been selected for long enough, but only after a
// movement. So a person who sits still or is not visible presses nothing.
export class Dwell {
  constructor(board) { this.board = board }
  moved(now) { this.since = now }
  lost() { this.since = undefined; this.board.fill(0) }
  stay(now, long) {
    if (this.since === undefined) return
    this.board.fill(Math.min(1, (now - this.since) / long))
    if (now - this.since < long) return
    this.lost()
    this.board.press()
  }
}

// Pointer maps the range of a person's movement, however small, to the whole window.
export class Pointer {
  constructor(board, range) {
    Object.assign(this, {board, dwell: new Dwell(board), x: new Reach(range / 2), y: new Reach(range / 2), u: .5, v: .5, wide: 0, least: range / 2})
  }

  // move takes the position of the point in the mirrored picture. It returns false until it knows
  // the range of movement.
  move(x, y, now, dt, long) {
    const soft = 1 - Math.exp(-dt / .08)
    this.u += (this.x.map(x, dt) - this.u) * soft
    this.v += (this.y.map(y, dt) - this.v) * soft
    if (this.x.span > 1.4 * this.least && this.y.span > 1.2 * this.least) this.wide += dt
    if (this.wide < 3) return false
    if (this.left && Math.hypot(this.u - this.left[0], this.v - this.left[1]) > .12) this.left = undefined
    if (this.left) return true
    if (this.board.at(this.u, this.v)) this.dwell.moved(now)
    this.dwell.stay(now, long)
    return true
  }

  // pause ignores the pointer until it has left its place.
  pause() { this.dwell.lost(); this.left = [this.u, this.v] }
}

class Reach {
  constructor(least) { this.least = least }
  get span() { return this.high - this.low }
  map(x, dt) {
    this.low ??= x - this.least / 2
    this.high ??= x + this.least / 2
    const fast = Math.min(1, dt * 8), slow = dt / 90 // adapts if the person moves less after a while
    this.low += (x - this.low) * (x < this.low ? fast : slow)
    this.high += (x - this.high) * (x > this.high ? fast : slow)
    const short = Math.max(0, this.least - this.span) / 2
    this.low -= short
    this.high += short
    return Math.max(0, Math.min(1, (x - this.low) / this.span))
  }
}

// Steps uses the head like a joystick: leaning selects the next tile in that direction, and after
// a while the one after it. The rest position follows changes of posture: slowly, but at once when
// the head has come back from a lean, or to the camera.
export class Steps {
  constructor(board, range) { Object.assign(this, {board, dwell: new Dwell(board), lean: range / 2, paused: true}) }

  move(x, y, now, dt, long) {
    this.x ??= x
    this.y ??= y
    const dx = x - this.x, dy = y - this.y, side = Math.abs(dx) > Math.abs(dy) ? [Math.sign(dx), 0] : [0, Math.sign(dy)]
    const [sx, sy] = this.out ?? side, far = dx * sx + dy * sy
    const follow = Math.min(1, dt / (this.paused ? .25 : this.out ? 12 : 1.5))
    this.x += dx * follow
    this.y += dy * follow
    if (this.paused) {
      if (far < this.lean / 4) this.paused = false
    } else if (this.out && far < this.most / 2) {
      this.out = undefined
      this.paused = true
    } else if (far > this.lean && !(this.out && now - this.at < 1200)) {
      Object.assign(this, {out: [sx, sy], at: now, most: far})
      this.board.move(sx, sy)
      this.dwell.moved(now)
    }
    this.most = Math.max(this.most, far)
    if ((this.out || this.paused) && this.dwell.since !== undefined) this.dwell.moved(now) // the time counts from when the head is back
    this.dwell.stay(now, long)
  }

  // pause ignores the head until it has returned to rest.
  pause() {
    this.dwell.lost()
    this.out = undefined
    this.paused = true
  }
}
