'use strict'
// The diagram for large clusters. Hosts form a ring in address order, so each host keeps its position. Only faulty paths are
// drawn. If most paths between two subnets have the same fault, they are drawn as a single band.

/** @typedef {{ name: string, first: number, last: number }} Subnet */

/**
 * Groups hosts with adjacent addresses, which usually correspond to racks or rooms.
 * @param {Host[]} hosts
 */
function subnetsOf(hosts) {
  /** @type {Subnet[]} */
  const out = []
  hosts.forEach((x, i) => {
    const name = x.address.replace(/\.\d+$/, '.x').replace(/:[^:]*$/, ':x')
    if (out.at(-1)?.name !== name) out.push({ name, first: i, last: i })
    out[out.length - 1].last = i
  })
  return out
}

/**
 * Returns the faults to draw, as individual paths and as bands between two subnets.
 * @param {Overview} overview
 * @param {Subnet[]} subnets
 */
function faultsOf({ ways }, subnets) {
  const of = subnets.flatMap((x, k) => Array(x.last - x.first + 1).fill(k))
  /** @type {Map<string, { a: number, b: number, code: string, pairs: [number, number][] }>} */
  const groups = new Map()
  ways.forEach((row, i) => {
    for (let j = i + 1; j < row.length; j++) {
      const code = isFault(row[j]) ? row[j] : ways[j][i]
      if (!isFault(code)) continue
      const key = `${of[i]} ${of[j]} ${code}`
      if (!groups.has(key)) groups.set(key, { a: of[i], b: of[j], code, pairs: [] })
      groups.get(key)?.pairs.push([i, j])
    }
  })
  const all = [...groups.values()], size = (/** @type {number} */ k) => subnets[k].last - subnets[k].first + 1
  const isBand = (/** @type {typeof all[0]} */ x) => x.a !== x.b && x.pairs.length > 12 && x.pairs.length > size(x.a) * size(x.b) / 2
  return { bands: all.filter(isBand), pairs: all.filter(x => !isBand(x)).flatMap(x => x.pairs) }
}

/**
 * @param {Overview} overview
 * @param {number} chosen index of the selected host, or -1
 * @param {number} width
 * @param {(host: number) => void} choose
 */
function drawRing(overview, chosen, width, choose) {
  const { hosts, ways } = overview, subnets = subnetsOf(hosts), compact = width < 560
  const margin = compact ? 34 : 130, height = Math.min(width, 640), radius = height / 2 - margin
  const gap = subnets.length > 1 ? Math.min(.06, 1 / subnets.length) : 0, step = (2 * Math.PI - gap * subnets.length) / hosts.length
  const angles = subnets.flatMap((x, k) => hosts.slice(x.first, x.last + 1).map((_, i) => gap * (k + .5) + step * (x.first + i + .5) - Math.PI / 2))
  const crowded = step * radius < 13

  /** @param {number} angle @param {number} far @returns {Point} */
  const at = (angle, far) => [width / 2 + Math.cos(angle) * far, height / 2 + Math.sin(angle) * far]
  /** @param {number} i */
  const place = i => at(angles[i], radius - 4)
  /** Returns the control point of the curve between two hosts. Curves between nearby hosts stay close to the rim. @param {number} i @param {number} j */
  const bend = (i, j) => {
    const between = (angles[i] + angles[j]) / 2, apart = Math.abs(angles[i] - angles[j])
    return at(apart > Math.PI ? between + Math.PI : between, radius * (1 - Math.sin(apart / 2)) * .8)
  }

  /** @type {Element[]} */
  const lines = [], badges = [], kinds = new Set(), faulty = new Set()
  /** @type {Map<number, Point[]>} */
  const spots = new Map() // midpoints of the lines, by problem
  const { bands, pairs } = faultsOf(overview, subnets)
  if (chosen >= 0) {
    hosts.forEach((_, j) => {
      if (ways[chosen][j] === '-' && ways[j][chosen] === '-') return
      kinds.add(ways[chosen][j]).add(ways[j][chosen])
      lines.push(...drawPathPair(place(chosen), bend(chosen, j), place(j), ways[chosen][j], ways[j][chosen], isFault(ways[chosen][j]) || isFault(ways[j][chosen]) ? '' : 'thin'))
    })
  } else {
    for (const { a, b, code, pairs } of bands) {
      const [from, to] = [subnets[a], subnets[b]].map(x => [angles[x.first] - step / 2, angles[x.last] + step / 2]), problem = problemBetween(overview, ...pairs[0])
      const arc = (/** @type {number[]} */ [x, y]) => `A${radius} ${radius} 0 ${y - x > Math.PI ? 1 : 0} 1 ${at(y, radius)}`
      const centre = at(0, 0)
      lines.push(s('path', { class: `band ${code}`, d: `M${at(from[0], radius)}${arc(from)}Q${centre} ${at(to[0], radius)}${arc(to)}Q${centre} ${at(from[0], radius)}` }))
      kinds.add(code)
      if (problem >= 0) spots.set(problem, [middle(middle(at((from[0] + from[1]) / 2, radius), centre), middle(centre, at((to[0] + to[1]) / 2, radius)))])
    }
    for (const [i, j] of pairs) {
      const problem = problemBetween(overview, i, j), p = middle(middle(place(i), bend(i, j)), middle(bend(i, j), place(j)))
      for (const code of [ways[i][j], ways[j][i]]) if (isFault(code)) kinds.add(code)
      faulty.add(i).add(j)
      lines.push(...drawPathPair(place(i), bend(i, j), place(j), ways[i][j], ways[j][i], pairs.length > 60 ? 'thin' : ''))
      if (problem >= 0) spots.set(problem, [...spots.get(problem) ?? [], p])
    }
    for (const [problem, points] of spots) badges.push(badge(overview, points[points.length >> 1], problem))
  }

  // Draw a mark for each host. If the ring is crowded, label only the subnets and the selected, faulty or offline hosts.
  /** @type {{ angle: number, text: string, kind: string, problem?: number }[]} */
  const labels = []
  const ticks = hosts.map((x, i) => {
    const kind = x.state !== 'alive' ? 'offline' : i === chosen ? 'selected' : faulty.has(i) && pairs.length <= 60 ? 'faulty' : 'alive'
    const problem = kind === 'offline' ? firstCause(overview, p => p.about?.includes(i)) : -1
    if (kind !== 'alive' || !crowded) labels.push({ angle: angles[i], text: x.name, kind, problem })
    return s('path', {
      class: `tick ${kind}`, d: `M${at(angles[i], radius)}L${at(angles[i], radius + (kind === 'alive' ? 7 : 13))}`, 'stroke-width': Math.min(12, Math.max(1, step * radius * .65)),
    })
  })
  if (crowded && subnets.length > 1) for (const x of subnets) labels.push({ angle: (angles[x.first] + angles[x.last]) / 2, text: `${x.name} · ${x.last - x.first + 1}`, kind: 'alive' })
  labels.sort((p, q) => p.angle - q.angle)
  for (let round = 0; round < 50; round++) labels.forEach((label, k) => { // push overlapping labels apart
    const next = labels[(k + 1) % labels.length], overlap = 15 / (radius + 16) - (next.angle - label.angle + (k + 1 === labels.length ? 2 * Math.PI : 0))
    if (labels.length > 1 && overlap > .001) {
      label.angle -= overlap / 2
      next.angle += overlap / 2
    }
  })
  const names = labels.map(({ angle, text, kind, problem = -1 }) => {
    const left = Math.cos(angle) < 0, far = radius + 18
    if (problem >= 0) badges.push(badge(overview, at(angle, far + 4), problem))
    return !compact && s('text', {
      class: `label ${kind}`, 'text-anchor': left ? 'end' : 'start',
      transform: `translate(${at(angle, far + (problem >= 0 ? 20 : 0))}) rotate(${angle * 180 / Math.PI + (left ? 180 : 0)})`,
    }, text.length > 18 ? text.slice(0, 17) + '…' : text)
  })
  if (!lines.length) names.push(s('text', { class: 'rtt', x: width / 2, y: height / 2 }, ways.some(row => row.includes('.')) ? 'No known faults' : 'All paths are healthy'))

  const hoverLabel = s('text', { class: 'rtt strong' })
  /** Returns the host under the pointer, or -1 if the pointer is inside the ring. @param {MouseEvent} e */
  const hostAt = e => {
    const box = svg.getBoundingClientRect(), x = e.clientX - box.left - width / 2, y = e.clientY - box.top - height / 2
    const off = (/** @type {number} */ i) => 1 - Math.cos(angles[i] - Math.atan2(y, x))
    return Math.hypot(x, y) < radius * .75 ? -1 : hosts.reduce((best, _, i) => off(i) < off(best) ? i : best, 0)
  }
  const svg = s('svg', {
    width, height, role: 'img', 'aria-label': `${hosts.length} hosts in a ring. The tables contain the same information.`,
    click: e => choose(hostAt(e)),
    pointermove: e => {
      const i = hostAt(e), [x, y] = i < 0 ? [0, 0] : at(angles[i], radius - 26)
      fill(hoverLabel, i >= 0 && crowded && hosts[i].name)
      hoverLabel.setAttribute('x', String(x))
      hoverLabel.setAttribute('y', String(y))
    },
  }, lines, ticks, names, badges, hoverLabel)
  return { picture: [svg], kinds }
}
