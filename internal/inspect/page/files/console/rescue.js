// In a rescue, one key or click works the console in place of the chosen input.
let last // the AbortController that ends the last rescue

export const isRescuing = () => last?.signal.aborted === false

// noteRescue is called with the AbortController of a rescue that has begun.
export function noteRescue(end) {
  last = end
}

export const endRescue = () => last?.abort()
