'use strict'
// The diagram for small clusters. It shows each host with its containers, and the path between every pair of hosts.

/**
 * @param {Overview} overview
 * @param {number} chosen index of the selected host, or -1
 * @param {number} width
 * @param {(host: number) => void} choose
 */
function drawMesh(overview, chosen, width, choose) {
  const { hosts, ways } = overview, n = hosts.length, compact = width < 560, roomy = !compact && n < 5
  const w = compact ? 104 : roomy ? 210 : 150, t = roomy ? 112 : 66
  const height = n === 1 ? t + 8 : n === 2 && !compact ? t + 60 : n < 5 ? (compact ? 280 : 340) : compact ? 350 : n < 7 ? 440 : 540

  // Place the hosts on an ellipse that fills the available space.
  const turn = n === 2 && !compact ? Math.PI : n === 4 ? -Math.PI * 3 / 4 : -Math.PI / 2
  const round = hosts.map((_, i) => turn + 2 * Math.PI * i / n)
  /** @param {number[]} v @param {number} size @param {number} card */
  const spread = (v, size, card) => {
    const low = Math.min(...v), high = Math.max(...v)
    return v.map(x => high - low < .01 ? size / 2 : card / 2 + 4 + (x - low) / (high - low) * (size - card - 8))
  }
  const xs = spread(round.map(Math.cos), width, w), ys = spread(round.map(Math.sin), height, t)

  const occupied = hosts.map((_, i) => ({ x: xs[i], y: ys[i], wide: w, tall: t }))
  /**
   * Reserves a position for a label near the middle of a line, avoiding host cards and other labels.
   * @param {Point} from @param {Point} to @param {number} wide @param {number} tall
   * @returns {Point | undefined}
   */
  const placeLabel = (from, to, wide, tall) => {
    for (const part of [.5, .42, .58, .34, .66, .26, .74]) {
      const x = from[0] + part * (to[0] - from[0]), y = from[1] + part * (to[1] - from[1])
      if (n > 3 && Math.hypot(x - width / 2, y - height / 2) < 10) continue // the lines cross in the center
      if (occupied.some(o => Math.abs(o.x - x) < (o.wide + wide) / 2 && Math.abs(o.y - y) < (o.tall + tall) / 2)) continue
      occupied.push({ x, y, wide, tall })
      return [x, y]
    }
    return undefined
  }

  const lines = [], labels = [], kinds = new Set()
  for (let i = 0; i < n; i++) for (let j = i + 1; j < n; j++) {
    const forward = ways[i][j], back = ways[j][i]
    if (forward === '-' || chosen >= 0 && i !== chosen && j !== chosen) continue
    kinds.add(forward).add(back)
    const from = /** @type {Point} */ ([xs[i], ys[i]]), to = /** @type {Point} */ ([xs[j], ys[j]]) // the cards cover the ends of the line
    const half = middle(from, to), problem = problemBetween(overview, i, j)
    lines.push(...drawPathPair(from, half, to, forward, back))
    if (problem >= 0) labels.push(badge(overview, placeLabel(from, to, 22, 22) ?? half, problem))
    else if (n < 5 && isHealthy(forward) && forward !== 'w') {
      const at = placeLabel(from, to, 7.2 * describePath(forward).length, 18)
      if (at) labels.push(s('text', { class: 'rtt', x: at[0], y: at[1] + 4 }, describePath(forward)))
    }
  }

  const cards = hosts.map((x, i) => {
    const problem = firstCause(overview, p => x.state !== 'alive' && p.about?.includes(i))
    return h('button', {
      class: 'host' + (x.state === 'alive' ? '' : ' offline'), 'data-key': 'host ' + x.id, 'aria-pressed': String(i === chosen), click: () => choose(i),
      style: `left:${xs[i] - w / 2}px;top:${ys[i] - t / 2}px;width:${w}px;height:${t}px`,
    }, h('b', {}, problem >= 0 && [number(problem + 1), ' · '].join(''), x.name), h('span', { class: 'soft small' }, x.state === 'alive' ? x.address : x.state),
    h('span', { class: 'small' }, plural(x.containers, 'container')), roomy && h('span', { class: 'soft small two' }, x.first?.join(', ')))
  })
  return { picture: [s('svg', { width, height, 'aria-hidden': 'true' }, lines, labels), ...cards], kinds }
}
