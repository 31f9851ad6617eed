'use strict'
// The tables of hosts, networks, services, containers and events.

/** @typedef {{ title: string, width: string, wide?: boolean }} Column A wide column is hidden on phones. */

const modes = new Map([
  ['vxlan', 'VXLAN tunnel'], ['host-gw', 'routed by hosts'], ['routed', 'routed point-to-point'], ['macvlan', 'attached to the LAN'], ['ipvlan', 'attached to the LAN'],
])
const unlimitedSize = 2 ** 31 // subnets with more addresses are shown without a usage bar

/** @type {Map<string, number>} number of rows that the user has asked for, by section */
const rowLimits = new Map()

/**
 * Renders the first rows of a table into a section, followed by a button that shows more.
 * @template T
 * @param {string} section
 * @param {Column[]} columns
 * @param {T[]} rows
 * @param {number} first
 * @param {(row: T) => Children[]} draw returns the cells of a row
 */
function table(section, columns, rows, first, draw) {
  const shown = Math.min(rows.length, rowLimits.get(section) ?? first)
  const cells = (/** @type {string} */ kind, /** @type {Children[]} */ texts) => texts.map((text, i) => h(kind, { class: columns[i].wide && 'wide' }, text))
  fill($1(`#${section} > div:last-of-type`),
    h('table', {},
      h('colgroup', {}, columns.map(c => h('col', { class: c.wide && 'wide', style: `width:${c.width}` }))),
      h('thead', {}, h('tr', {}, cells('th', columns.map(c => c.title)))),
      h('tbody', {}, rows.slice(0, shown).map(row => h('tr', {}, cells('td', draw(row)))))),
    rows.length > shown && h('button', { 'data-key': 'more ' + section, click: () => { rowLimits.set(section, shown + 5 * first); render() } }, `Show more (${shown} of ${number(rows.length)})`))
}

/** @param {Overview} overview @param {number[]} shown @param {(host: number) => void} choose */
function listHosts(overview, shown, choose) {
  /** Returns a width at which the longest text does not wrap. @param {(x: Host) => string} text @param {number} most */
  const columnWidth = (text, most) => `${Math.min(most, Math.max(7, ...overview.hosts.map(x => text(x).length))) + 1}ch`
  table('hosts', [{ title: 'Host', width: 'auto' }, { title: 'Address', width: columnWidth(x => x.address, 15) }, { title: 'Containers', width: '80px' },
    { title: 'Since', width: '80px', wide: true }, { title: 'Version', width: `calc(13 / 15 * ${columnWidth(x => x.version, 32)})`, wide: true }],
    shown, 8, i => {
      const x = overview.hosts[i]
      const needsAction = (/** @type {Problem} */ p) => !p.because && (p.runOn?.includes(x.name) ?? (p.about ?? p.on).includes(i))
      return [[...marks(overview, needsAction), hostLink(overview, i, choose), x.state !== 'alive' && h('span', { class: 'bad' }, ' ' + x.state)],
        x.address, number(x.containers), timeAgo(x.since), h('span', { class: 'small' }, x.version)]
    })
}

/** @param {Overview} overview @param {number} i @param {(host: number) => void} choose */
const hostLink = ({ hosts }, i, choose) => h('button', { class: 'link', click: () => choose(i) }, hosts[i].name)

/** Lists the paths between one host and the others, faulty paths first. @param {Overview} overview @param {number} from @param {(host: number) => void} choose */
function listPaths(overview, from, choose) {
  const { hosts, ways } = overview, rank = (/** @type {number} */ j) => +!(isFault(ways[from][j]) || isFault(ways[j][from]))
  const to = hosts.map((_, j) => j).filter(j => j !== from && ways[from][j] !== '-').sort((i, j) => rank(i) - rank(j) || i - j)
  const cell = (/** @type {string} */ code) => h('span', { class: isFault(code) && 'bad' }, describePath(code))
  table('hosts', [{ title: 'Remote host', width: '34%' }, { title: 'Outbound', width: '33%' }, { title: 'Inbound', width: '33%' }], to, 8, j => [
    [...marks(overview, p => isBetween(p, from, j)), hostLink(overview, j, choose)], cell(ways[from][j]), cell(ways[j][from])])
}

/** @param {Overview} overview @param {[Network, number][]} shown */
function listNetworks(overview, shown) {
  table('networks', [{ title: 'Network', width: '58%' }, { title: 'Addresses in use', width: '42%' }], shown, 8, ([n, i]) => {
    if (n.removed) {
      return [[h('b', {}, n.name || n.subnets), h('div', { class: 'soft small' }, [n.name && n.subnets, 'removed'].filter(Boolean).join(' · '))],
        h('span', { class: 'soft small' }, 'reserved for up to a day')]
    }
    const options = Object.entries(n.options ?? {}).filter(([key]) => !key.startsWith('vip.')) // Services have their own table.
    const full = n.used >= n.size, part = (/** @type {number} */ count) => `width:${Math.min(100, 100 * count / n.size)}%`
    return [
      [...marks(overview, p => p.network === i), h('b', {}, n.name || n.subnets),
        h('div', { class: 'soft small' }, [n.name && n.subnets, modes.get(n.mode) ?? n.mode, n.encrypted ? 'encrypted' : 'not\u00a0encrypted', plural(n.hosts, 'host').replace(' ', '\u00a0'), n.mtu && `MTU\u00a0${n.mtu}`].filter(Boolean).join(' · ')),
        options.length > 0 && h('div', { class: 'soft small' }, options.map(option => option.join('=')).join(' · '))],
      n.size > unlimitedSize ? [number(n.used), h('div', { class: 'soft small' }, 'practically unlimited')] : [
        h('div', { class: n.used > .85 * n.size ? 'bar tight' : 'bar' }, h('i', { class: 'leased', style: part(n.leased) }), h('i', { style: part(n.used) })),
        h('div', { class: 'small' }, `${number(n.used)} of ${number(n.size)}`, full ? h('span', { class: 'warn' }, ' full') : h('span', { class: 'soft' }, `, ${number(n.leased)} leased to hosts`))],
    ]
  })
}

/** @param {(Service & { network: string })[]} services */
function listServices(services) {
  const most = 5
  const note = (/** @type {string} */ text) => h('div', { class: 'soft small' }, text)
  const details = (/** @type {Backend} */ b) => (b.ipv4 ?? b.ipv6) + (b.state && b.state !== 'ready' ? ` · ${b.state}` : '')

  table('services', [{ title: 'Service', width: '45%' }, { title: 'Backends', width: '55%' }], services, 8, s => {
    const backends = s.backends.slice(0, most).map(b => h('div', {}, b.name, ' ', h('span', { class: 'soft small' }, details(b))))
    if (s.backends.length > most) backends.push(note(`and ${number(s.backends.length - most)} more`))
    if (s.backends.length === 0) backends.push(note('none'))

    return [[h('b', {}, s.name), note([...s.addresses, s.network].join(' · '))], backends]
  })
}

/** @param {Overview} overview @param {(host: number) => void} choose */
function listContainers(overview, choose) {
  const { endpoints, found, networks } = overview
  table('containers', [{ title: 'Name', width: '50%' }, { title: 'Address', width: '50%' }, { title: 'Host', width: '24%', wide: true }, { title: 'Network', width: '20%', wide: true }], endpoints, 15, e => {
    const network = networks[e.network].name || networks[e.network].subnets, host = hostLink(overview, e.host, choose)
    return [
      [e.name || h('span', { class: 'soft' }, 'no name'), e.names && h('span', { class: 'soft' }, ' ' + e.names.join(' ')),
        overview.hosts[e.host].state !== 'alive' && h('span', { class: 'bad' }, ' plugin unreachable'), e.waiting && h('span', { class: 'soft' }, ' not ready'), h('div', { class: 'phone soft small' }, network)],
      [e.address ?? e.address6, h('div', { class: 'phone small' }, host.cloneNode(true))], host, network]
  })
  fill($1('#containers > p'), found > endpoints.length && `Showing the first ${endpoints.length} of ${number(found)}. Use the search to find the rest.`)
}

/** @param {PastEvent[]} events */
function listEvents(events) {
  table('events', [{ title: 'Age', width: '70px' }, { title: 'Event', width: 'auto' }], events, 10, e => [
    timeAgo(e.time), [e.level && h('span', { class: e.level === 'fault' ? 'bad' : 'warn' }, e.level === 'fault' ? '✕ ' : '! '), e.by && h('span', { class: 'soft' }, e.by, ': '), e.text]])
}
