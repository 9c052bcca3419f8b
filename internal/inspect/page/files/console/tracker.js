// Tracker follows a small patch of the picture with normalized correlation, with subpixel
// accuracy.
export class Tracker {
  constructor(width, height, radius = 14, reach = 14) {
    Object.assign(this, {width, height, radius, reach, grey: new Float32Array(width * height)})
    this.sum = new Float64Array((width + 1) * (height + 1)) // of all pixels above and to the left,
    this.squares = new Float64Array((width + 1) * (height + 1)) // and of their squares
  }

  // load takes a picture's RGBA pixels.
  load(pixels) {
    const {width, height, grey, sum, squares} = this, row = width + 1
    for (let y = 0, i = 0; y < height; y++) {
      let s = 0, s2 = 0
      for (let x = 0; x < width; x++, i++) {
        const g = 0.3 * pixels[4 * i] + 0.59 * pixels[4 * i + 1] + 0.11 * pixels[4 * i + 2]
        const j = (y + 1) * row + x + 1
        grey[i] = g
        s += g
        s2 += g * g
        sum[j] = sum[j - row] + s
        squares[j] = squares[j - row] + s2
      }
    }
  }

  // pick selects the point in the middle of the picture that is easiest to track (Shi and
  // Tomasi).
  pick() {
    const {width, height, radius, grey} = this
    let best = -1
    for (let cy = height >> 2; cy < height * 3 >> 2; cy += 3) for (let cx = width * 3 >> 3; cx < width * 5 >> 3; cx += 3) {
      if (Math.hypot(8 * cx / width - 4, 4 * cy / height - 2) > 1) continue // this may be the background
      let a = 0, b = 0, c = 0
      for (let y = cy - radius; y <= cy + radius; y += 2) for (let x = cx - radius; x <= cx + radius; x += 2) {
        const i = y * width + x, dx = grey[i + 1] - grey[i - 1], dy = grey[i + width] - grey[i - width]
        a += dx * dx
        b += dx * dy
        c += dy * dy
      }
      const least = (a + c) / 2 - Math.hypot((a - c) / 2, b)
      if (least > best) { best = least; this.x = cx; this.y = cy }
    }
    this.first = this.last = this.recent = this.patch(this.x, this.y)
    this.lost = 0
  }

  // follow finds the patch again, or returns false if it is lost. It updates the patch all the time,
  // since heads turn and nod. When the patch looks as it did at first, that corrects the drift.
  follow() {
    const x0 = Math.round(this.x), y0 = Math.round(this.y)
    let patch = this.last, [score, x, y] = this.lost ? [0] : this.search(patch, x0, y0, this.reach, 1)
    if (score < 0.65) {
      this.lost = Math.min(60, (this.lost || this.reach) + 2); // search only near its last place, to find nothing else
      [score, x, y] = this.search(this.recent, x0, y0, this.lost, 2);
      [score, x, y] = this.search(this.recent, x, y, 2, 1)
      if (score < 0.8) return false
      patch = this.last = this.recent
      this.lost = 0
    }
    const [score1, x1, y1] = this.search(this.first, x, y, 2, 1)
    if (score1 > 0.8) [patch, score, x, y] = [this.first, score1, x1, y1]
    if (score > 0.75) {
      const now = this.patch(x, y)
      this.last = unit(this.last.map((v, i) => 0.9 * v + 0.1 * now[i]))
    }
    if (score > 0.85) this.recent = this.last
    this.x = x + this.between(patch, x, y, 1, 0)
    this.y = y + this.between(patch, x, y, 0, 1)
    return true
  }

  // patch returns the surroundings of a point, with mean 0 and length 1.
  patch(cx, cy) {
    const {radius, width, grey} = this, side = 2 * radius + 1, p = new Float32Array(side * side)
    for (let y = 0, i = 0; y < side; y++) for (let x = 0; x < side; x++, i++) p[i] = grey[(cy - radius + y) * width + cx - radius + x]
    const mean = p.reduce((a, b) => a + b) / p.length
    return unit(p.map(v => v - mean))
  }

  // match returns the correlation of a patch with the surroundings of a point; 1 means equal.
  match(patch, x, y) {
    const {width, radius, grey} = this, side = 2 * radius + 1
    let s = 0
    for (let j = 0, i = 0; j < side; j++) for (let k = (y - radius + j) * width + x - radius, end = k + side; k < end; k++, i++) s += patch[i] * grey[k]
    const m = this.box(this.sum, x, y), v = this.box(this.squares, x, y) - m * m / (side * side)
    return v > 1 ? s / Math.sqrt(v) : 0
  }

  // box returns the sum over the surroundings of a point.
  box(table, x, y) {
    const row = this.width + 1, left = x - this.radius, right = x + this.radius + 1
    const top = (y - this.radius) * row, bottom = (y + this.radius + 1) * row
    return table[bottom + right] - table[top + right] - table[bottom + left] + table[top + left]
  }

  // search returns the best match near a point, and its place.
  search(patch, x0, y0, reach, step) {
    const {width, height, radius} = this
    let best = [-1, x0, y0]
    for (let y = Math.max(radius, y0 - reach); y <= Math.min(height - radius - 1, y0 + reach); y += step)
      for (let x = Math.max(radius, x0 - reach); x <= Math.min(width - radius - 1, x0 + reach); x += step) {
        const score = this.match(patch, x, y)
        if (score > best[0]) best = [score, x, y]
      }
    return best
  }

  // between returns the subpixel offset of the best match, from a parabola.
  between(patch, x, y, dx, dy) {
    const {width, height, radius} = this
    if (x <= radius || y <= radius || x >= width - radius - 1 || y >= height - radius - 1) return 0
    const a = this.match(patch, x - dx, y - dy), b = this.match(patch, x, y), c = this.match(patch, x + dx, y + dy), bend = a - 2 * b + c
    return bend < 0 ? Math.max(-0.5, Math.min(0.5, (a - c) / (2 * bend))) : 0
  }
}

function unit(p) {
  const length = Math.sqrt(p.reduce((t, v) => t + v * v, 0)) || 1
  return p.map(v => v / length)
}
