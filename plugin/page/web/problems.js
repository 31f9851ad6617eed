'use strict'
// The problem list. Each root cause is shown with its remedy, and all consequences are collapsed into one entry.

/** @type {Map<string, boolean>} problems that the user has expanded or collapsed */
const opened = new Map()

/** Copies a command. The Clipboard API requires HTTPS, so this falls back to execCommand. @param {HTMLButtonElement} button */
async function copy(button) {
  const code = /** @type {HTMLElement} */ (button.previousElementSibling)
  let done = true
  try {
    await navigator.clipboard.writeText(code.textContent ?? '')
  } catch {
    getSelection()?.selectAllChildren(code)
    done = document.execCommand('copy')
    if (done) getSelection()?.removeAllRanges()
  }
  button.textContent = done ? 'Copied' : 'Selected'
  setTimeout(() => { button.textContent = 'Copy' }, 2000)
}

/**
 * Returns the index of the first matching problem, or of its root cause. Returns -1 if no match has a number on the page.
 * @param {Overview} overview @param {(p: Problem) => boolean | undefined} which
 */
const firstCause = (overview, which) => causesOf(overview, which)[0] ?? -1

/** @param {Overview} overview @param {(p: Problem) => boolean | undefined} which */
const causesOf = ({ problems }, which) => [...new Set(problems.flatMap((p, i) => !which(p) ? [] : p.because ? p.behind ?? [] : i))]

/** Renders the number of a problem. @param {Overview} overview @param {number} i */
const mark = ({ problems }, i) => h('span', { class: problems[i].level === 'warning' ? 'mark warning' : 'mark' }, i + 1)

/** Renders the numbers of all matching problems. @param {Overview} overview @param {(p: Problem) => boolean | undefined} which */
const marks = (overview, which) => causesOf(overview, which).flatMap(i => [mark(overview, i), ' '])

/**
 * Renders the heading of a problem: the reporting hosts, its level, its age, and the code under which the manual lists it.
 * @param {Overview} overview @param {Problem} problem
 */
function heading({ hosts, networks }, { on, network, level, since, code }) {
  const parts = [
    on.length > 0 && `Reported by ${listNames(on.map(k => hosts[k].name))}`,
    network !== undefined && `network ${networks[network].name || networks[network].subnets}`, level, since && timeAgo(since), code && h('code', {}, code),
  ].filter(Boolean)
  return h('p', { class: 'soft small' }, parts.flatMap((part, k) => k ? [' · ', part] : part))
}

/**
 * Renders a command with a copy button. The main command of a remedy also shows where to run it and what its risk is.
 * @param {string} command @param {Problem} problem @param {string} key
 */
const commandBox = (command, { run, runOn, harm }, key) => h('div', { class: 'command' },
  command !== run && runOn && h('p', { class: 'small' }, 'Run only where and when the text above says'),
  command === run && runOn && h('p', { class: 'small' }, 'Run on ', h('b', {}, listNames(runOn))),
  command === run && harm && h('p', { class: 'warn small' }, 'Risk: ', harm),
  h('code', {}, command.split(/( +)/).map((word, k) => k % 2 ? word : h('span', {}, word))),
  h('button', { click: e => copy(e.target), 'aria-label': 'Copy: ' + command, 'data-key': key }, 'Copy'))

/**
 * Renders a remedy. The full text with its conditions comes first, followed by the commands that it contains in backquotes.
 * @param {Overview} overview @param {Problem} problem @param {number} i
 */
function remedyOf({ hosts }, problem, i) {
  const { remedy = '', run, otherwise } = problem, parts = remedy.split('`')
  const commands = new Set([...parts.filter((_, k) => k % 2), ...run ? [run] : []])
  return h('div', { class: 'remedy' },
    h('p', {}, parts.map((part, k) => k % 2 === 0 ? part : part.length > 60 ? 'the command below' : h('code', {}, part))),
    [...commands].map((command, k) => commandBox(command, problem, `copy ${i} ${k}`)),
    otherwise && h('p', { class: 'soft small' }, `The remedy differs on ${listNames(otherwise.map(k => hosts[k].name))}. Run isthmus status there to see it.`))
}

/**
 * Renders a collapsible list item that keeps its state across updates.
 * @param {string} name @param {boolean} open initial state @param {Children} summary @param {Children} rest
 */
const collapsible = (name, open, summary, rest) => h('li', {}, h('details', { open: opened.get(name) ?? open },
  h('summary', { 'data-key': 'problem ' + name, click: e => opened.set(name, !e.currentTarget.parentElement.open) }, summary), rest))

/**
 * @param {Overview} overview
 * @param {number[]} shown
 * @param {boolean} searching
 */
function listProblems(overview, shown, searching) {
  const { problems, hidden = 0 } = overview
  const initiallyOpen = innerWidth < 640 ? 1 : 3 // leave room for the following problems on a phone
  const causes = shown.filter(i => !problems[i].because).map((i, k) => {
    const p = problems[i], impact = p.cause.split(/(?<=[:;.]) /)[0]
    return collapsible([p.code ?? p.cause, p.network, p.on[0], p.about, p.run].join(' '), k < initiallyOpen,
      [mark(overview, i), h('div', {}, heading(overview, p), h('p', {}, h('b', {}, impact), p.cause.slice(impact.length)))], remedyOf(overview, p, i))
  })
  const rest = shown.map(i => problems[i]).filter(p => p.because)
  fill($1('#problems ol'), causes, rest.length > 0 && collapsible('consequences', searching,
    [h('span'), h('p', { class: 'soft' }, `Side effects that need no separate fix: ${plural(rest.length, 'more problem')}`)],
    rest.map(p => h('div', { class: 'consequence' }, p.behind === undefined ? h('span') : mark(overview, p.behind), h('div', {}, heading(overview, p), h('p', {}, p.cause))))))
  fill($1('#problems > p'), hidden > 0 && `${plural(hidden, 'more problem')} not shown. Fixing the problems above may resolve them.`)
}
