'use strict'
// The picture of a few hosts: each with its containers, and every way between two.

/**
 * @param {Answer} answer
 * @param {number} chosen host, or -1
 * @param {number} width
 * @param {(host: number) => void} choose
 */
function drawFew(answer, chosen, width, choose) {
  const { hosts, ways } = answer, n = hosts.length, slim = width < 560, roomy = !slim && n < 5
  const w = slim ? 104 : roomy ? 210 : 150, t = roomy ? 112 : 66
  const height = n === 1 ? t + 8 : n === 2 && !slim ? t + 60 : n < 5 ? (slim ? 280 : 340) : slim ? 350 : n < 7 ? 440 : 540

  // On a circle that fills the space.
  const turn = n === 2 && !slim ? Math.PI : n === 4 ? -Math.PI * 3 / 4 : -Math.PI / 2
  const round = hosts.map((_, i) => turn + 2 * Math.PI * i / n)
  /** @param {number[]} v @param {number} size @param {number} card */
  const spread = (v, size, card) => {
    const low = Math.min(...v), high = Math.max(...v)
    return v.map(x => high - low < .01 ? size / 2 : card / 2 + 4 + (x - low) / (high - low) * (size - card - 8))
  }
  const xs = spread(round.map(Math.cos), width, w), ys = spread(round.map(Math.sin), height, t)

  const taken = hosts.map((_, i) => ({ x: xs[i], y: ys[i], wide: w, tall: t }))
  /**
   * Takes a place for a label on a line, near its middle, where no card and no other label is.
   * @param {Point} from @param {Point} to @param {number} wide @param {number} tall
   * @returns {Point | undefined}
   */
  const spot = (from, to, wide, tall) => {
    for (const part of [.5, .42, .58, .34, .66, .26, .74]) {
      const x = from[0] + part * (to[0] - from[0]), y = from[1] + part * (to[1] - from[1])
      if (n > 3 && Math.hypot(x - width / 2, y - height / 2) < 10) continue // lines cross there
      if (taken.some(o => Math.abs(o.x - x) < (o.wide + wide) / 2 && Math.abs(o.y - y) < (o.tall + tall) / 2)) continue
      taken.push({ x, y, wide, tall })
      return [x, y]
    }
    return undefined
  }

  const lines = [], labels = [], kinds = new Set()
  for (let i = 0; i < n; i++) for (let j = i + 1; j < n; j++) {
    const there = ways[i][j], back = ways[j][i]
    if (there === '-' || chosen >= 0 && i !== chosen && j !== chosen) continue
    kinds.add(there).add(back)
    const from = /** @type {Point} */ ([xs[i], ys[i]]), to = /** @type {Point} */ ([xs[j], ys[j]]) // below the cards
    const half = middle(from, to), problem = blame(answer, i, j)
    lines.push(...road(from, half, to, there, back))
    if (problem >= 0) labels.push(badge(answer, spot(from, to, 22, 22) ?? half, problem))
    else if (n < 5 && isWell(there) && there !== 'w') {
      const at = spot(from, to, 7.2 * say(there).length, 18)
      if (at) labels.push(s('text', { class: 'trip', x: at[0], y: at[1] + 4 }, say(there)))
    }
  }

  const cards = hosts.map((x, i) => {
    const problem = firstCause(answer, p => x.state !== 'alive' && p.about?.includes(i))
    return h('button', {
      class: 'host' + (x.state === 'alive' ? '' : ' away'), 'data-key': 'host ' + x.id, 'aria-pressed': String(i === chosen), click: () => choose(i),
      style: `left:${xs[i] - w / 2}px;top:${ys[i] - t / 2}px;width:${w}px;height:${t}px`,
    }, h('b', {}, problem >= 0 && [number(problem + 1), ' · '].join(''), x.name), h('span', { class: 'soft small' }, x.state === 'alive' ? x.address : x.state),
    h('span', { class: 'small' }, many(x.containers, 'container')), roomy && h('span', { class: 'soft small two' }, x.first?.join(', ')))
  })
  return { picture: [s('svg', { width, height, 'aria-hidden': 'true' }, lines, labels), ...cards], kinds }
}
