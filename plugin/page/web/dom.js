'use strict'
// Helpers for creating DOM elements and for formatting numbers and times.

/** @typedef {Node | string | number | false | null | undefined} Child */
/** @typedef {Child | Child[]} Children */
/** @typedef {Record<string, string | number | boolean | null | undefined | ((e: any) => void)>} Attributes */

/** @param {string} id */
const $ = id => /** @type {HTMLElement} */ (document.getElementById(id))

/**
 * Returns the first element that matches a selector.
 * @param {string} selector
 */
const $1 = selector => /** @type {HTMLElement} */ (document.querySelector(selector))

/**
 * Creates an element. String children become text nodes, never HTML. Attributes that are functions become event listeners.
 * @param {string} space
 * @param {string} name
 * @param {Attributes} attributes
 * @param {Children[]} children
 */
function createElement(space, name, attributes, children) {
  const e = /** @type {HTMLElement | SVGElement} */ (document.createElementNS(space, name))
  for (const [key, value] of Object.entries(attributes)) {
    if (typeof value === 'function') e.addEventListener(key, value)
    else if (key === 'style') e.style.cssText = String(value) // the content security policy forbids the style attribute
    else if (value != null && value !== false) e.setAttribute(key, value === true ? '' : String(value))
  }
  add(e, ...children)
  return e
}

/** @param {string} name @param {Attributes} [attributes] @param {Children[]} children */
const h = (name, attributes = {}, ...children) => createElement('http://www.w3.org/1999/xhtml', name, attributes, children)
/** @param {string} name @param {Attributes} [attributes] @param {Children[]} children */
const s = (name, attributes = {}, ...children) => createElement('http://www.w3.org/2000/svg', name, attributes, children)

/** @param {Element} e @param {Children[]} children */
const add = (e, ...children) => {
  for (const c of children.flat()) if (c != null && c !== false) e.append(c instanceof Node ? c : String(c))
}
/** @param {Element} e @param {Children[]} children */
const fill = (e, ...children) => { e.replaceChildren(); add(e, ...children) }

const english = new Intl.NumberFormat('en')
/** @param {number} n */
const number = n => english.format(n)
/** @param {number} n @param {string} one */
const plural = (n, one) => `${number(n)} ${one}${n === 1 ? '' : 's'}`

/**
 * Formats a list of names. A list of more than three is shortened to two names and a count.
 * @param {string[]} names
 */
const listNames = names => names.length > 3 ? `${names[0]}, ${names[1]} and ${names.length - 2} more` : names.join(', ').replace(/, ([^,]*)$/, ' and $1')

let clockOffset = 0 // milliseconds by which the server's clock is ahead of the browser's

/** @param {string} time */
function age(time) {
  const minutes = Math.max(0, Math.round((Date.now() + clockOffset - Date.parse(time)) / 60000))
  if (minutes < 1) return 'now'
  if (minutes < 60) return `${minutes} min`
  return minutes < 2880 ? `${Math.round(minutes / 60)} h` : `${Math.round(minutes / 1440)} days`
}
/** @param {string} time */
const timeAgo = time => h('time', { datetime: time, title: new Date(time).toLocaleString() }, age(time))
