'use strict'
// What the page shows now, and when it asks again.

const find = /** @type {HTMLInputElement} */ ($('find'))
/** @type {Answer | undefined} */
let answer
let chosen = '' // host, by its id
let width = 0 // of the picture

/** Has the address lead to what is found, such as for an alert. */
const link = () => history.replaceState(null, '', '#' + encodeURIComponent(find.value))

/** @param {number} host -1: all */
function choose(host) {
  const id = host < 0 ? '' : answer?.hosts[host].id ?? ''
  chosen = id === chosen ? '' : id
  find.value = ''
  link()
  render()
  ask()
}

/** Says in a few words how the cluster is, and whose view that is. @param {Answer} answer */
function headline(answer) {
  const { hosts, problems, hidden = 0, voters, told } = answer, networks = answer.networks.filter(n => !n.removed)
  const causes = problems.filter(p => !p.because).length, sealed = networks.filter(n => n.encrypted).length
  const verdict = problems.length ? many(causes < problems.length ? causes : causes + hidden, 'problem') : 'All is well' // causes come first
  if ($('verdict').textContent !== verdict) $('verdict').textContent = verdict // else a screen reader would say it again
  document.title = `${verdict} – isthmus`
  $1('[rel=icon]').setAttribute('href', `data:image/svg+xml,<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 8 8"><circle cx="4" cy="4" r="4" fill="${problems.length ? '%23b3123f' : '%232a6fb5'}"/></svg>`)
  fill($('sum'), `${many(hosts.reduce((n, x) => n + x.containers, 0), 'container')} on ${many(hosts.length, 'host')} in ${many(networks.length, 'network')}`)
  fill($('foot'), [
    `As ${answer.host} sees it`, told > 1 && `with what ${many(told - 1, 'other host')} told`, `isthmus ${answer.version}`, answer.cluster && `cluster ${answer.cluster.slice(0, 8)}`,
    answer.encrypted ? 'what hosts tell each other is encrypted' : 'what hosts tell each other is not encrypted, since there is no key',
    networks.length > 0 && `traffic of containers is encrypted in ${sealed} of ${many(networks.length, 'network')}`,
    voters.voters > 0 && `${voters.reachable} of ${many(voters.voters, 'voter')} in reach`,
  ].filter(Boolean).join(' · '))
}

function render() {
  if (!answer) return
  const { hosts, networks, problems, events } = answer
  const focus = document.activeElement?.getAttribute('data-key')
  const words = find.value.toLowerCase().split(/\s+/).filter(Boolean), searching = words.length > 0
  /** @param {(string | undefined)[]} texts */
  const has = (...texts) => words.every(word => texts.some(text => text?.toLowerCase().includes(word)))
  const self = searching ? -1 : hosts.findIndex(x => x.id === chosen)

  headline(answer)
  const wrong = problems.flatMap((p, i) => has(p.cause, p.remedy, p.code, ...p.on.map(k => hosts[k].name)) ? [i] : [])
  listProblems(answer, wrong, searching)

  const shownHosts = hosts.map((_, i) => i).filter(i => has(hosts[i].name, hosts[i].address, hosts[i].version, hosts[i].state))
  for (const id of ['picture', 'legend']) $(id).hidden = searching
  if (!searching) {
    const ring = hosts.length > (width < 560 ? 6 : 8)
    const { picture, kinds } = (ring ? drawRing : drawFew)(answer, self, width, choose)
    fill($('picture'), picture)
    fill($('legend'), legend(kinds), ring && self < 0 && h('span', {}, 'Each mark is a host. Only what is wrong has a line.'))
  }
  $('chosen').hidden = self < 0
  if (self >= 0) {
    const x = hosts[self]
    fill($1('#chosen b'), x.name)
    fill($1('#chosen span'), [x.address, `${x.state} for ${age(x.since)}`, many(x.containers, 'container'), `MTU ${x.mtu}`, x.version].join(' · '))
    listWays(answer, self, choose)
  } else {
    const ill = (/** @type {number} */ i) => +(hosts[i].state === 'alive')
    listHosts(answer, shownHosts.sort((i, j) => ill(i) - ill(j) || i - j), choose)
  }
  const shownNetworks = networks.map((n, i) => /** @type {[Network, number]} */ ([n, i])).filter(([n]) => has(n.name, n.subnets, n.mode))
  listNetworks(answer, shownNetworks.sort(([a], [b]) => b.used / b.size - a.used / a.size))
  fill($1('#containers h2'), self < 0 ? 'Containers' : `Containers on ${hosts[self].name}`)
  listContainers(answer, choose)
  const shownEvents = events.filter(e => has(e.text, e.host, e.by, e.network))
  listEvents(shownEvents)

  const found = { problems: wrong.length, hosts: shownHosts.length, networks: shownNetworks.length, containers: answer.endpoints.length, events: shownEvents.length }
  for (const [id, count] of Object.entries(found)) $(id).hidden = count === 0
  $('nothing').hidden = Object.values(found).some(Boolean)
  fill($('nothing'), `Nothing here has “${find.value}”.`)
  if (focus) /** @type {HTMLElement | null} */ (document.querySelector(`[data-key="${CSS.escape(focus)}"]`))?.focus()
}

/** @type {Answer | undefined} */
let waiting // until nobody selects text any more
/** @param {Answer} news */
function show(news) {
  waiting = getSelection()?.isCollapsed === false ? news : undefined
  if (waiting) return
  answer = news
  $('main').hidden = false
  width ||= room()
  render()
}
document.addEventListener('selectionchange', () => { if (waiting) show(waiting) })

let timer = 0, asked = '', tag = '', answered = 0
async function ask() {
  clearTimeout(timer)
  const begun = performance.now(), address = 'status.json?' + new URLSearchParams(find.value ? { find: find.value } : { host: chosen })
  if (address !== asked) tag = ''
  asked = address
  try {
    const r = await fetch(address, { headers: tag ? { 'If-None-Match': tag } : {}, signal: AbortSignal.timeout(10000) })
    if (asked !== address) return // somebody typed on
    if (!r.ok && r.status !== 304) throw new Error(r.statusText)
    answered = Date.now()
    $('old').hidden = true
    if (r.ok) {
      const news = /** @type {Answer} */ (await r.json())
      serverAhead = Date.parse(r.headers.get('Date') ?? '') - Date.now() || 0
      tag = r.headers.get('ETag') ?? ''
      show(news)
    } else for (const t of document.querySelectorAll('time')) t.textContent = age(t.dateTime)
  } catch {
    fill($('old'), answered ? `No answer from ${answer?.host} since ${new Date(answered).toLocaleTimeString()}. What you see is from then.` : 'No answer yet.')
    $('old').hidden = false
  }
  // Soon while other hosts are about to tell what they see; else at leisure, where this takes long.
  timer = setTimeout(next, answer?.asking ? 1000 : Math.max(5000, 20 * (performance.now() - begun)))
}
const next = () => document.hidden ? document.addEventListener('visibilitychange', next, { once: true }) : ask()

find.addEventListener('input', () => {
  wanted.clear()
  link()
  render()
  clearTimeout(timer)
  timer = setTimeout(ask, 150)
})
const follow = () => {
  try { find.value = decodeURIComponent(location.hash.slice(1)) } catch {}
}
addEventListener('hashchange', () => { follow(); ask() })
$1('#chosen button').addEventListener('click', () => choose(-1))
document.addEventListener('keydown', e => {
  if (e.key === '/' && document.activeElement !== find) {
    e.preventDefault()
    find.focus()
  }
  if (e.key === 'Escape' && (find.value || chosen)) choose(-1)
})

const room = () => $1('#hosts h2').clientWidth
new ResizeObserver(() => {
  if (room() && room() !== width) {
    width = room()
    render()
  }
}).observe($('hosts'))
follow()
ask()
