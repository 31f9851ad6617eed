'use strict'
// The ways between hosts: what their characters mean, and how they are drawn.

/** @typedef {[number, number]} Point */

const trips = ['0.1', '0.2', '0.5', '1', '2', '5', '10', '20', '50'] // ms; a digit says how many of them a round trip exceeds

/** What is wrong with a way, by its character, and whether nothing gets through. */
const faults = new Map([
  ['x', 'nothing arrives'],
  ['m', 'large packets are lost'],
  ['o', 'some kinds of packets are lost'],
  ['l', 'some packets are lost'],
  ['d', 'a detour'],
])

/** @param {string} way */
const isFault = way => faults.has(way)
/** @param {string} way */
const isWell = way => way === 'w' || way >= '0' && way <= '9'

/**
 * Says how a way is.
 * @param {string} way
 */
function say(way) {
  if (way === 'w') return 'well'
  if (isWell(way)) return way === '9' ? 'over 50 ms' : `under ${trips[+way]} ms`
  return faults.get(way) ?? (way === '?' ? 'away' : way === '.' ? 'not measured yet' : 'no network in common')
}

/** @param {Point} p @param {Point} q @returns {Point} */
const middle = (p, q) => [(p[0] + q[0]) / 2, (p[1] + q[1]) / 2]

/**
 * Draws one direction, bent towards a point. What does not arrive ends half-way.
 * @param {Point} from @param {Point} bend @param {Point} to
 * @param {string} way
 * @param {string} [extra] class
 */
function lane(from, bend, to, way, extra = '') {
  const first = middle(from, bend), last = middle(bend, to), half = middle(first, last)
  /** @param {Point} p @param {Point} q @param {Point} r @param {string} kind */
  const path = (p, q, r, kind) => s('path', { class: `way ${kind} ${extra}`, d: `M${p}Q${q} ${r}` })
  if (way === 'x') return [path(from, first, half, 'x'), path(half, last, to, 'none')]
  return [path(from, bend, to, isWell(way) ? 'well' : isFault(way) ? way : 'none')]
}

/**
 * Draws both directions between two hosts: as one line where they are alike.
 * @param {Point} a @param {Point} bend @param {Point} b
 * @param {string} there @param {string} back
 * @param {string} [extra] class
 */
function road(a, bend, b, there, back, extra) {
  if (there === back && there !== 'x' || isWell(there) && isWell(back)) return lane(a, bend, b, there, extra)
  if (there === back) return [...lane(a, bend, b, 'x', extra).slice(0, 1), ...lane(b, bend, a, 'x', extra).slice(0, 1)]
  const long = Math.hypot(b[0] - a[0], b[1] - a[1]) || 1
  /** @param {Point} p @param {number} by @returns {Point} */
  const beside = (p, by) => [p[0] - (b[1] - a[1]) / long * by, p[1] + (b[0] - a[0]) / long * by]
  return [
    ...lane(beside(a, -4), beside(bend, -4), beside(b, -4), there, extra),
    ...lane(beside(b, 4), beside(bend, 4), beside(a, 4), back, extra),
  ]
}

/**
 * The number of a problem, in a picture.
 * @param {Answer} answer @param {Point} at @param {number} problem
 */
const badge = ({ problems }, [x, y], problem) => s('g', { class: problems[problem].level === 'warning' ? 'badge warning' : 'badge' },
  s('circle', { cx: x, cy: y, r: 10 }), s('text', { x, y: y + 4 }, problem + 1))

/** Whether one of two hosts has a problem with the other. @param {Problem} problem @param {number} i @param {number} j */
const isBetween = ({ on, about = [] }, i, j) => on.includes(i) && about.includes(j) || on.includes(j) && about.includes(i)

/**
 * Which problem explains the ways between two hosts; -1: none does.
 * @param {Answer} answer @param {number} i @param {number} j
 */
const blame = (answer, i, j) => firstCause(answer, p => isBetween(p, i, j))

/**
 * Explains the lines that a picture has.
 * @param {Set<string>} kinds characters of ways
 */
function legend(kinds) {
  const words = [...kinds].some(isWell) ? [['well', 'well']] : []
  for (const [way, text] of [...faults, ['.', say('.')], ['?', say('?')]]) if (kinds.has(way)) words.push([way, text])
  return words.map(([kind, text]) => h('span', {}, s('svg', { width: 30, height: 10, 'aria-hidden': 'true' }, lane([0, 5], [15, 5], [30, 5], kind === 'well' ? 'w' : kind)), text))
}
