'use strict'
// Paths between hosts: the meaning of their one-character codes, and how they are drawn.

/** @typedef {[number, number]} Point */

const rttThresholds = ['0.1', '0.2', '0.5', '1', '2', '5', '10', '20', '50'] // ms; a digit code is the number of thresholds that the RTT exceeds

/** Descriptions of the fault codes. */
const faults = new Map([
  ['x', 'all packets are lost'],
  ['m', 'large packets are lost'],
  ['o', 'certain kinds of packets are lost'],
  ['l', 'some packets are lost'],
  ['d', 'unexpected route'],
])

/** @param {string} code */
const isFault = code => faults.has(code)
/** @param {string} code */
const isHealthy = code => code === 'w' || code >= '0' && code <= '9'

/**
 * Returns a short description of a path code.
 * @param {string} code
 */
function describePath(code) {
  if (code === 'w') return 'healthy'
  if (isHealthy(code)) return code === '9' ? 'over 50 ms' : `under ${rttThresholds[+code]} ms`
  return faults.get(code) ?? (code === '?' ? 'plugin unreachable' : code === '.' ? 'not measured yet' : 'no shared network')
}

/** @param {Point} p @param {Point} q @returns {Point} */
const middle = (p, q) => [(p[0] + q[0]) / 2, (p[1] + q[1]) / 2]

/**
 * Draws one direction of a path as a curve with the control point bend. A path that loses all packets ends halfway.
 * @param {Point} from @param {Point} bend @param {Point} to
 * @param {string} code
 * @param {string} [extra] additional CSS class
 */
function drawPath(from, bend, to, code, extra = '') {
  const first = middle(from, bend), last = middle(bend, to), half = middle(first, last)
  /** @param {Point} p @param {Point} q @param {Point} r @param {string} kind */
  const path = (p, q, r, kind) => s('path', { class: `path ${kind} ${extra}`, d: `M${p}Q${q} ${r}` })
  if (code === 'x') return [path(from, first, half, 'x'), path(half, last, to, 'none')]
  return [path(from, bend, to, isHealthy(code) ? 'healthy' : isFault(code) ? code : 'none')]
}

/**
 * Draws both directions between two hosts, as a single line if they are in the same state.
 * @param {Point} a @param {Point} bend @param {Point} b
 * @param {string} forward @param {string} back
 * @param {string} [extra] additional CSS class
 */
function drawPathPair(a, bend, b, forward, back, extra) {
  if (forward === back && forward !== 'x' || isHealthy(forward) && isHealthy(back)) return drawPath(a, bend, b, forward, extra)
  if (forward === back) return [...drawPath(a, bend, b, 'x', extra).slice(0, 1), ...drawPath(b, bend, a, 'x', extra).slice(0, 1)]
  const long = Math.hypot(b[0] - a[0], b[1] - a[1]) || 1
  /** @param {Point} p @param {number} by @returns {Point} */
  const beside = (p, by) => [p[0] - (b[1] - a[1]) / long * by, p[1] + (b[0] - a[0]) / long * by]
  return [
    ...drawPath(beside(a, -4), beside(bend, -4), beside(b, -4), forward, extra),
    ...drawPath(beside(b, 4), beside(bend, 4), beside(a, 4), back, extra),
  ]
}

/**
 * Draws the number of a problem in a diagram.
 * @param {Overview} overview @param {Point} at @param {number} problem
 */
const badge = ({ problems }, [x, y], problem) => s('g', { class: problems[problem].level === 'warning' ? 'badge warning' : 'badge' },
  s('circle', { cx: x, cy: y, r: 10 }), s('text', { x, y: y + 4 }, problem + 1))

/** Reports whether either host reports the problem about the other. @param {Problem} problem @param {number} i @param {number} j */
const isBetween = ({ on, about = [] }, i, j) => on.includes(i) && about.includes(j) || on.includes(j) && about.includes(i)

/**
 * Returns the index of the problem that explains the paths between two hosts, or -1.
 * @param {Overview} overview @param {number} i @param {number} j
 */
const problemBetween = (overview, i, j) => firstCause(overview, p => isBetween(p, i, j))

/**
 * Renders the legend for the line styles in a diagram.
 * @param {Set<string>} kinds the path codes in the diagram
 */
function legend(kinds) {
  const words = [...kinds].some(isHealthy) ? [['healthy', 'healthy']] : []
  for (const [code, text] of [...faults, ['.', describePath('.')], ['?', describePath('?')]]) if (kinds.has(code)) words.push([code, text])
  return words.map(([kind, text]) => h('span', {}, s('svg', { width: 30, height: 10, 'aria-hidden': 'true' }, drawPath([0, 5], [15, 5], [30, 5], kind === 'healthy' ? 'w' : kind)), text))
}
