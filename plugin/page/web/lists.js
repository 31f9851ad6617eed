'use strict'
// The tables of hosts, networks, containers and events.

/** @typedef {{ title: string, width: string, wide?: boolean }} Column wide: not on a phone */

const modes = new Map([
  ['vxlan', 'in a VXLAN tunnel'], ['host-gw', 'routed by hosts'], ['routed', 'routed, with BGP'], ['macvlan', 'machines in the LAN'], ['ipvlan', 'machines in the LAN'],
])
const plenty = 2 ** 31 // addresses, that nobody counts

/** @type {Map<string, number>} how many rows somebody wants to see, by section */
const wanted = new Map()

/**
 * Puts the first rows into a section, and a button for more.
 * @template T
 * @param {string} section
 * @param {Column[]} columns
 * @param {T[]} rows
 * @param {number} first
 * @param {(row: T) => Children[]} draw the cells of a row
 */
function table(section, columns, rows, first, draw) {
  const shown = Math.min(rows.length, wanted.get(section) ?? first)
  const cells = (/** @type {string} */ kind, /** @type {Children[]} */ texts) => texts.map((text, i) => h(kind, { class: columns[i].wide && 'wide' }, text))
  fill($1(`#${section} > div:last-of-type`),
    h('table', {},
      h('colgroup', {}, columns.map(c => h('col', { class: c.wide && 'wide', style: `width:${c.width}` }))),
      h('thead', {}, h('tr', {}, cells('th', columns.map(c => c.title)))),
      h('tbody', {}, rows.slice(0, shown).map(row => h('tr', {}, cells('td', draw(row)))))),
    rows.length > shown && h('button', { 'data-key': 'more ' + section, click: () => { wanted.set(section, shown + 5 * first); render() } }, `Show more (${shown} of ${number(rows.length)})`))
}

/** @param {Answer} answer @param {number[]} shown @param {(host: number) => void} choose */
function listHosts(answer, shown, choose) {
  /** Room for the longest of some texts to stay in one piece. @param {(x: Host) => string} text @param {number} most */
  const room = (text, most) => `${Math.min(most, Math.max(7, ...answer.hosts.map(x => text(x).length))) + 1}ch`
  table('hosts', [{ title: 'Host', width: 'auto' }, { title: 'Address', width: room(x => x.address, 15) }, { title: 'Containers', width: '80px' },
    { title: 'Since', width: '80px', wide: true }, { title: 'Release', width: `calc(13 / 15 * ${room(x => x.version, 32)})`, wide: true }],
    shown, 8, i => {
      const x = answer.hosts[i]
      const toMend = (/** @type {Problem} */ p) => !p.because && (p.runOn?.includes(x.name) ?? (p.about ?? p.on).includes(i))
      return [[...marks(answer, toMend), hostLink(answer, i, choose), x.state !== 'alive' && h('span', { class: 'bad' }, ' ' + x.state)],
        x.address, number(x.containers), ago(x.since), h('span', { class: 'small' }, x.version)]
    })
}

/** @param {Answer} answer @param {number} i @param {(host: number) => void} choose */
const hostLink = ({ hosts }, i, choose) => h('button', { class: 'link', click: () => choose(i) }, hosts[i].name)

/** How one host reaches the others: first what is wrong. @param {Answer} answer @param {number} from @param {(host: number) => void} choose */
function listWays(answer, from, choose) {
  const { hosts, ways } = answer, ill = (/** @type {number} */ j) => +!(isFault(ways[from][j]) || isFault(ways[j][from]))
  const to = hosts.map((_, j) => j).filter(j => j !== from && ways[from][j] !== '-').sort((i, j) => ill(i) - ill(j) || i - j)
  const cell = (/** @type {string} */ way) => h('span', { class: isFault(way) && 'bad' }, say(way))
  table('hosts', [{ title: 'Other host', width: '34%' }, { title: 'To there', width: '33%' }, { title: 'From there', width: '33%' }], to, 8, j => [
    [...marks(answer, p => isBetween(p, from, j)), hostLink(answer, j, choose)], cell(ways[from][j]), cell(ways[j][from])])
}

/** @param {Answer} answer @param {[Network, number][]} shown */
function listNetworks(answer, shown) {
  table('networks', [{ title: 'Network', width: '58%' }, { title: 'Addresses in use', width: '42%' }], shown, 8, ([n, i]) => {
    if (n.removed) {
      return [[h('b', {}, n.name || n.subnets), h('div', { class: 'soft small' }, [n.name && n.subnets, 'removed'].filter(Boolean).join(' · '))],
        h('span', { class: 'soft small' }, 'reserved for up to a day')]
    }
    const full = n.used >= n.size, part = (/** @type {number} */ count) => `width:${Math.min(100, 100 * count / n.size)}%`
    return [
      [...marks(answer, p => p.network === i), h('b', {}, n.name || n.subnets),
        h('div', { class: 'soft small' }, [n.name && n.subnets, modes.get(n.mode) ?? n.mode, n.encrypted ? 'encrypted' : 'not\u00a0encrypted', many(n.hosts, 'host').replace(' ', '\u00a0'), n.mtu && `MTU\u00a0${n.mtu}`].filter(Boolean).join(' · '))],
      n.size > plenty ? [number(n.used), h('div', { class: 'soft small' }, 'of more than it needs')] : [
        h('div', { class: n.used > .85 * n.size ? 'bar tight' : 'bar' }, h('i', { class: 'leased', style: part(n.leased) }), h('i', { style: part(n.used) })),
        h('div', { class: 'small' }, `${number(n.used)} of ${number(n.size)}`, full ? h('span', { class: 'doubt' }, ' full') : h('span', { class: 'soft' }, `, hosts hold ${number(n.leased)}`))],
    ]
  })
}

/** @param {Answer} answer @param {(host: number) => void} choose */
function listContainers(answer, choose) {
  const { endpoints, found, networks } = answer
  table('containers', [{ title: 'Name', width: '50%' }, { title: 'Address', width: '50%' }, { title: 'Host', width: '24%', wide: true }, { title: 'Network', width: '20%', wide: true }], endpoints, 15, e => {
    const network = networks[e.network].name || networks[e.network].subnets, host = hostLink(answer, e.host, choose)
    return [
      [e.name || h('span', { class: 'soft' }, 'no name'), e.names && h('span', { class: 'soft' }, ' ' + e.names.join(' ')),
        answer.hosts[e.host].state !== 'alive' && h('span', { class: 'bad' }, ' host is away'), e.waiting && h('span', { class: 'soft' }, ' not healthy yet'), h('div', { class: 'phone soft small' }, network)],
      [e.address ?? e.address6, h('div', { class: 'phone small' }, host.cloneNode(true))], host, network]
  })
  fill($1('#containers > p'), found > endpoints.length && `The first ${endpoints.length} of ${number(found)}. Search for others.`)
}

/** @param {PastEvent[]} events */
function listEvents(events) {
  table('events', [{ title: 'Ago', width: '70px' }, { title: 'What', width: 'auto' }], events, 10, e => [
    ago(e.time), [e.level && h('span', { class: e.level === 'fault' ? 'bad' : 'doubt' }, e.level === 'fault' ? '✕ ' : '! '), e.by && h('span', { class: 'soft' }, e.by, ': '), e.text]])
}
