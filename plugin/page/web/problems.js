'use strict'
// What is wrong: each cause with its remedy, and one line for all that comes of these.

/** @type {Map<string, boolean>} problems that somebody opened or closed */
const opened = new Map()

/** Copies a command. Without https browsers have no clipboard, but still an old command for it. @param {HTMLButtonElement} button */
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
 * The position of the first problem of some sort, or that of its cause; -1: there is none, or it has no number on the page.
 * @param {Answer} answer @param {(p: Problem) => boolean | undefined} which
 */
const firstCause = (answer, which) => causesOf(answer, which)[0] ?? -1

/** @param {Answer} answer @param {(p: Problem) => boolean | undefined} which */
const causesOf = ({ problems }, which) => [...new Set(problems.flatMap((p, i) => !which(p) ? [] : p.because ? p.behind ?? [] : i))]

/** The number of a problem. @param {Answer} answer @param {number} i */
const mark = ({ problems }, i) => h('span', { class: problems[i].level === 'warning' ? 'mark warning' : 'mark' }, i + 1)

/** The numbers of the problems with something. @param {Answer} answer @param {(p: Problem) => boolean | undefined} which */
const marks = (answer, which) => causesOf(answer, which).flatMap(i => [mark(answer, i), ' '])

/**
 * Who has a problem, how bad it is, since when, and its code, by which the manual has it.
 * @param {Answer} answer @param {Problem} problem
 */
function heading({ hosts, networks }, { on, network, level, since, code }) {
  const parts = [
    on.length > 0 && `${some(on.map(k => hosts[k].name))} ${on.length > 1 ? 'say' : 'says'}`,
    network !== undefined && `network ${networks[network].name || networks[network].subnets}`, level, since && ago(since), code && h('code', {}, code),
  ].filter(Boolean)
  return h('p', { class: 'soft small' }, parts.flatMap((part, k) => k ? [' · ', part] : part))
}

/**
 * A command to copy. That of a remedy has the hosts on which to type it, and what it may harm.
 * @param {string} command @param {Problem} problem @param {string} key
 */
const commandBox = (command, { run, runOn, harm }, key) => h('div', { class: 'command' },
  command === run && runOn && h('p', { class: 'small' }, 'Type on ', h('b', {}, some(runOn))),
  command === run && harm && h('p', { class: 'doubt small' }, 'Risk: ', harm),
  h('code', {}, command.split(/( +)/).map((word, k) => k % 2 ? word : h('span', {}, word))),
  h('button', { click: e => copy(e.target), 'aria-label': 'Copy: ' + command, 'data-key': key }, 'Copy'))

/**
 * What to do about a problem: the whole sentence with its conditions, and only then its commands, which it has in backquotes.
 * @param {Answer} answer @param {Problem} problem @param {number} i
 */
function remedyOf({ hosts }, problem, i) {
  const { remedy = '', run, otherwise } = problem, parts = remedy.split('`')
  const commands = new Set([...parts.filter((_, k) => k % 2), ...run ? [run] : []])
  return h('div', { class: 'remedy' },
    h('p', {}, parts.map((part, k) => k % 2 === 0 ? part : part.length > 60 ? 'the command below' : h('code', {}, part))),
    [...commands].map((command, k) => commandBox(command, problem, `copy ${i} ${k}`)),
    otherwise && h('p', { class: 'soft small' }, `On ${some(otherwise.map(k => hosts[k].name))}, isthmus status says what differs there.`))
}

/**
 * A line that opens, and stays as somebody left it.
 * @param {string} name @param {boolean} open at first @param {Children} summary @param {Children} rest
 */
const folded = (name, open, summary, rest) => h('li', {}, h('details', { open: opened.get(name) ?? open },
  h('summary', { 'data-key': 'problem ' + name, click: e => opened.set(name, !e.currentTarget.parentElement.open) }, summary), rest))

/**
 * @param {Answer} answer
 * @param {number[]} shown
 * @param {boolean} searching
 */
function listProblems(answer, shown, searching) {
  const { problems, hidden = 0 } = answer
  const atOnce = innerWidth < 640 ? 1 : 3 // so that a phone shows the next ones, too
  const causes = shown.filter(i => !problems[i].because).map((i, k) => {
    const p = problems[i], who = p.cause.split(/(?<=[:;.]) /)[0]
    return folded([p.code ?? p.cause, p.network, p.on[0], p.about, p.run].join(' '), k < atOnce,
      [mark(answer, i), h('div', {}, heading(answer, p), h('p', {}, h('b', {}, who), p.cause.slice(who.length)))], remedyOf(answer, p, i))
  })
  const rest = shown.map(i => problems[i]).filter(p => p.because)
  fill($1('#problems ol'), causes, rest.length > 0 && folded('consequences', searching,
    [h('span'), h('p', { class: 'soft' }, `Side effects, which need no remedy of their own: ${many(rest.length, 'more problem')}`)],
    rest.map(p => h('div', { class: 'consequence' }, p.behind === undefined ? h('span') : mark(answer, p.behind), h('div', {}, heading(answer, p), h('p', {}, p.cause))))))
  fill($1('#problems > p'), hidden > 0 && `And ${many(hidden, 'more problem')}, which may end with these.`)
}
