'use strict'
// The state of the page, rendering, and polling of the server.

const find = /** @type {HTMLInputElement} */ ($('find'))
/** @type {Overview | undefined} */
let overview
let chosen = '' // ID of the selected host
let width = 0 // width of the diagram

/** Stores the search text in the URL, so that a search can be linked to, for example from an alert. */
const updateHash = () => history.replaceState(null, '', '#' + encodeURIComponent(find.value))

/** @param {number} host index of the host to select, or -1 for all hosts */
function choose(host) {
  const id = host < 0 ? '' : overview?.hosts[host].id ?? ''
  chosen = id === chosen ? '' : id
  find.value = ''
  updateHash()
  render()
  refresh()
}

/** Renders the summary of the cluster's health, and the footer that names the source of the data. @param {Overview} overview */
function headline(overview) {
  const { hosts, problems, hidden = 0, voters, told } = overview, networks = overview.networks.filter(n => !n.removed)
  const causes = problems.filter(p => !p.because).length, encrypted = networks.filter(n => n.encrypted).length
  const verdict = problems.length ? plural(causes < problems.length ? causes : causes + hidden, 'problem') : 'All is well' // causes come first
  if ($('verdict').textContent !== verdict) $('verdict').textContent = verdict // otherwise a screen reader would announce it again
  document.title = `${verdict} – isthmus`
  $1('[rel=icon]').setAttribute('href', `data:image/svg+xml,<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 8 8"><circle cx="4" cy="4" r="4" fill="${problems.length ? '%23b3123f' : '%232a6fb5'}"/></svg>`)
  fill($('sum'), `${plural(hosts.reduce((n, x) => n + x.containers, 0), 'container')} on ${plural(hosts.length, 'host')} in ${plural(networks.length, 'network')}`)
  fill($('foot'), [
    `As seen by ${overview.host}`, told > 1 && `with data from ${plural(told - 1, 'other host')}`, `isthmus ${overview.version}`, overview.cluster && `cluster ${overview.cluster.slice(0, 8)}`,
    overview.encrypted ? 'control traffic is encrypted' : 'control traffic is not encrypted (no cluster key)',
    networks.length > 0 && `container traffic is encrypted in ${encrypted} of ${plural(networks.length, 'network')}`,
    voters.voters > 0 && `${voters.reachable} of ${plural(voters.voters, 'voter')} reachable`,
  ].filter(Boolean).join(' · '))
}

function render() {
  if (!overview) return
  const { hosts, networks, problems, events } = overview
  const focus = document.activeElement?.getAttribute('data-key')
  const words = find.value.toLowerCase().split(/\s+/).filter(Boolean), searching = words.length > 0
  /** @param {(string | undefined)[]} texts */
  const matches = (...texts) => words.every(word => texts.some(text => text?.toLowerCase().includes(word)))
  const self = searching ? -1 : hosts.findIndex(x => x.id === chosen)

  headline(overview)
  const shownProblems = problems.flatMap((p, i) => matches(p.cause, p.remedy, p.code, ...p.on.map(k => hosts[k].name)) ? [i] : [])
  listProblems(overview, shownProblems, searching)

  const shownHosts = hosts.map((_, i) => i).filter(i => matches(hosts[i].name, hosts[i].address, hosts[i].version, hosts[i].state))
  for (const id of ['picture', 'legend']) $(id).hidden = searching
  if (!searching) {
    const ring = hosts.length > (width < 560 ? 6 : 8)
    const { picture, kinds } = (ring ? drawRing : drawMesh)(overview, self, width, choose)
    fill($('picture'), picture)
    fill($('legend'), legend(kinds), ring && self < 0 && h('span', {}, 'Each mark is a host. Only faulty paths are drawn.'))
  }
  $('chosen').hidden = self < 0
  if (self >= 0) {
    const x = hosts[self]
    fill($1('#chosen b'), x.name)
    fill($1('#chosen span'), [x.address, `${x.state} for ${age(x.since)}`, plural(x.containers, 'container'), `MTU ${x.mtu}`, x.version].join(' · '))
    listPaths(overview, self, choose)
  } else {
    const rank = (/** @type {number} */ i) => +(hosts[i].state === 'alive')
    listHosts(overview, shownHosts.sort((i, j) => rank(i) - rank(j) || i - j), choose)
  }
  const shownNetworks = networks.map((n, i) => /** @type {[Network, number]} */ ([n, i]))
    .filter(([n]) => searching ? matches(n.name, n.subnets, n.removed ? 'removed' : n.mode) : !n.removed)
  listNetworks(overview, shownNetworks.sort(([a], [b]) => b.used / b.size - a.used / a.size))
  const services = networks.flatMap(n => (n.services ?? []).map(s => ({ ...s, network: n.name || n.subnets })))
  const shownServices = services.filter(s => matches(s.name, s.network, ...s.addresses, ...s.backends.map(b => b.name)))
  listServices(shownServices)
  fill($1('#containers h2'), self < 0 ? 'Containers' : `Containers on ${hosts[self].name}`)
  listContainers(overview, choose)
  const shownEvents = events.filter(e => matches(e.text, e.host, e.by, e.network))
  listEvents(shownEvents)

  const found = { problems: shownProblems.length, hosts: shownHosts.length, networks: shownNetworks.length, services: shownServices.length, containers: overview.endpoints.length, events: shownEvents.length }
  for (const [id, count] of Object.entries(found)) $(id).hidden = count === 0
  $('nothing').hidden = Object.values(found).some(Boolean)
  fill($('nothing'), `No results for “${find.value}”.`)
  if (focus) /** @type {HTMLElement | null} */ (document.querySelector(`[data-key="${CSS.escape(focus)}"]`))?.focus()
}

/** @type {Overview | undefined} */
let pendingUpdate // held back while the user has text selected
/** @param {Overview} update */
function show(update) {
  pendingUpdate = getSelection()?.isCollapsed === false ? update : undefined
  if (pendingUpdate) return
  overview = update
  $('main').hidden = false
  width ||= diagramWidth()
  render()
}
document.addEventListener('selectionchange', () => { if (pendingUpdate) show(pendingUpdate) })

let timer = 0, lastURL = '', tag = '', lastResponseTime = 0
async function refresh() {
  clearTimeout(timer)
  const begun = performance.now(), address = 'status.json?' + new URLSearchParams(find.value ? { find: find.value } : { host: chosen })
  if (address !== lastURL) tag = ''
  lastURL = address
  try {
    const r = await fetch(address, { headers: tag ? { 'If-None-Match': tag } : {}, signal: AbortSignal.timeout(10000) })
    if (lastURL !== address) return // the search has changed in the meantime
    if (!r.ok && r.status !== 304) throw new Error(r.statusText)
    lastResponseTime = Date.now()
    $('stale').hidden = true
    if (r.ok) {
      const update = /** @type {Overview} */ (await r.json())
      clockOffset = Date.parse(r.headers.get('Date') ?? '') - Date.now() || 0
      tag = r.headers.get('ETag') ?? ''
      show(update)
    } else for (const t of document.querySelectorAll('time')) t.textContent = age(t.dateTime)
  } catch {
    fill($('stale'), lastResponseTime ? `No response from ${overview?.host} since ${new Date(lastResponseTime).toLocaleTimeString()}. The data below may be out of date.` : 'No response yet.')
    $('stale').hidden = false
  }
  // Poll quickly while the views of other hosts are being fetched. Otherwise poll slowly, and back off if requests are slow.
  timer = setTimeout(next, overview?.asking ? 1000 : Math.max(5000, 20 * (performance.now() - begun)))
}
const next = () => document.hidden ? document.addEventListener('visibilitychange', next, { once: true }) : refresh()

find.addEventListener('input', () => {
  rowLimits.clear()
  updateHash()
  render()
  clearTimeout(timer)
  timer = setTimeout(refresh, 150)
})
const readHash = () => {
  try { find.value = decodeURIComponent(location.hash.slice(1)) } catch {}
}
addEventListener('hashchange', () => { readHash(); refresh() })
$1('#chosen button').addEventListener('click', () => choose(-1))
document.addEventListener('keydown', e => {
  if (e.key === '/' && document.activeElement !== find) {
    e.preventDefault()
    find.focus()
  }
  if (e.key === 'Escape' && (find.value || chosen)) choose(-1)
})

const diagramWidth = () => $1('#hosts h2').clientWidth
new ResizeObserver(() => {
  if (diagramWidth() && diagramWidth() !== width) {
    width = diagramWidth()
    render()
  }
}).observe($('hosts'))
readHash()
refresh()
