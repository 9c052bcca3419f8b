// sit moves a head in front of the console for some minutes, without any aim, and returns what came of it. It skips
// the pictures, and gives the console the positions that its tracker would find. The same seed gives the same sitting.
//
// If rests is set, the user begins by pressing Rest. Otherwise each rest that chance begins is ended at once.
async function sit({seed, minutes, rests}) {
  const [{createFrameHandler}, screens] = await Promise.all([import('/console/camera.js'), import('/console/screens.js')])
  const random = Math.random = () => { // the console's own draws, too
    seed = seed + 0x9e3779b9 | 0
    let z = Math.imul(seed ^ seed >>> 16, 0x21f0aaad)
    z = Math.imul(z ^ z >>> 15, 0x735a2d97)
    return ((z ^ z >>> 15) >>> 0) / 2 ** 32
  }
  const between = (low, high) => low + (high - low) * random()
  const normal = () => Math.sqrt(-2 * Math.log(1 - random())) * Math.cos(2 * Math.PI * random())
  const title = () => document.querySelector('h1').textContent
  const settle = async () => { while (screens.loading) await new Promise(done => setTimeout(done)) }

  // People differ in how far they move, in pixels, in how long they keep still, in seconds, and in how much they sway.
  const reach = between(3, 15), patience = between(.7, 4), sway = between(0, .15) * reach
  // Some keep near the middle, and others use all of their reach.
  const spread = random() < .3 ? normal : () => between(-1, 1)
  // A head turns somewhere and stays there, or it nods or glances aside and comes back.
  let posture = [0, 0], goal = posture, until = 0
  function chooseGoal(now) {
    const glances = goal === posture && random() < .5
    const somewhere = [reach * spread(), .7 * reach * spread()]
    if (glances) goal = somewhere.map((d, i) => posture[i] + d)
    else if (goal === posture) goal = posture = somewhere
    else goal = posture
    until = now + (glances ? between(.2, .8) : -patience * Math.log(1 - random()))
  }

  const result = {Presses: 0, Questions: 0, Wakings: 0, CameraOn: true}
  if (rests) [...document.querySelectorAll('button')].find(b => b.textContent.startsWith('Rest')).click()
  await settle()
  addEventListener('click', () => result.Presses++, true)
  // To move these marks would make the browser lay out the page for each picture, which takes most of the time.
  for (const mark of document.querySelectorAll('#dot, #picture')) mark.remove()
  const tracker = {load() {}, pick() {}, follow: () => true}, look = createFrameHandler(tracker)
  const head = [0, 0], drift = [0, 0], dt = .1
  for (let now = 0; now < 60 * minutes && result.CameraOn; now += dt) {
    if (now >= until) chooseGoal(now)
    for (const i of [0, 1]) {
      head[i] += .5 * (goal[i] - head[i])
      drift[i] += -dt * drift[i] + sway * Math.sqrt(2 * dt) * normal()
    }
    tracker.x = 160 + head[0] + drift[0]
    tracker.y = 120 + head[1] + drift[1]
    const before = title()
    look(null, 1000 * now)
    await settle()
    if (title() !== before && /^(Drain|Switch|Forget)/.test(title())) result.Questions++
    if (title() !== before && before === 'Resting') result.Wakings++
    if (title() === 'Resting' && !rests) {
      screens.back()
      await settle()
    }
    result.CameraOn = !document.querySelector('#camera').hidden
  }
  return result
}
