//go:build browser

package page

import (
	"context"
	"flag"
	"fmt"
	"net/http/httptest"
	"net/netip"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/chromedp/cdproto/cdp"
	"github.com/chromedp/cdproto/emulation"
	"github.com/chromedp/cdproto/log"
	"github.com/chromedp/cdproto/network"
	"github.com/chromedp/cdproto/page"
	"github.com/chromedp/cdproto/runtime"
	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/internal/vip"
	"github.com/isthmus-net/isthmus/plugin/report"
)

var update = flag.Bool("update", false, "regenerate docs/status.webp")

// browser is a Chromium tab that shows the page.
type browser struct {
	*testing.T
	tab    context.Context
	server *httptest.Server

	mu     sync.Mutex
	errors []string // external requests and console errors
}

// chromium starts Chromium for one test function. Name resolution is disabled, so that no request leaves this machine.
func chromium(t *testing.T) context.Context {
	t.Helper()
	options := append(slices.Clone(chromedp.DefaultExecAllocatorOptions[:]), chromedp.NoSandbox, chromedp.Flag("host-resolver-rules", "MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"))
	ctx, end := chromedp.NewExecAllocator(context.Background(), options...)
	t.Cleanup(end)
	ctx, end = chromedp.NewContext(ctx, chromedp.WithNewWindow(false)) // opening a window costs as much as loading the page
	t.Cleanup(end)
	if err := chromedp.Do(ctx); err != nil {
		t.Fatalf("start Chromium, which scripts/install page installs: %v", err)
	}
	return ctx
}

// open loads the page for a cluster in a window of the given size, and waits until the data of all hosts has arrived.
func open(t *testing.T, in context.Context, source Source, width, height int64, colours string) *browser {
	t.Helper()
	b := &browser{T: t, server: httptest.NewServer(Handler(source))}
	t.Cleanup(b.server.Close)
	ctx, end := chromedp.NewContext(in)
	t.Cleanup(end)
	ctx, end = context.WithTimeout(ctx, 30*time.Second)
	t.Cleanup(end)
	b.tab = ctx
	err := chromedp.Listen(ctx, func(event any) {
		b.mu.Lock()
		defer b.mu.Unlock()
		switch e := event.(type) {
		case *network.EventRequestWillBeSent:
			if u := e.Request.URL; !strings.HasPrefix(u, b.server.URL+"/") && !strings.HasPrefix(u, "data:") {
				b.errors = append(b.errors, "fetched "+u)
			}
		case *log.EventEntryAdded:
			b.errors = append(b.errors, e.Entry.Text)
		case *runtime.EventExceptionThrown:
			b.errors = append(b.errors, e.ExceptionDetails.Text+" "+e.ExceptionDetails.Exception.Description)
		}
	})
	if err != nil {
		t.Fatal(err)
	}
	call(b, network.Enable, network.EnableParams{})
	call(b, log.Enable, cdp.Empty{})
	call(b, emulation.SetDeviceMetricsOverride, emulation.SetDeviceMetricsOverrideParams{Width: width, Height: height, DeviceScaleFactor: 2, Mobile: width < 640})
	call(b, emulation.SetEmulatedMedia, emulation.SetEmulatedMediaParams{Features: []*emulation.MediaFeature{{Name: "prefers-color-scheme", Value: colours}}})
	b.do(chromedp.Navigate(b.server.URL))
	b.until(`overview && !overview.asking`)
	return b
}

func call[P, R any](b *browser, command cdp.Command[P, R], params P) {
	b.Helper()
	if _, err := chromedp.Call(b.tab, command, params); err != nil {
		b.Fatal(err)
	}
}

func (b *browser) do(actions ...chromedp.Action[chromedp.Void]) {
	b.Helper()
	if err := chromedp.Do(b.tab, actions...); err != nil {
		b.Fatal(err)
	}
}

// eval evaluates a JavaScript expression in the page.
func eval[T any](b *browser, expression string) T {
	b.Helper()
	out, err := chromedp.Run(b.tab, chromedp.Evaluate[T](expression))
	if err != nil {
		b.Fatalf("%s: %v", expression, err)
	}
	return out
}

// until waits until a JavaScript expression is true. It cannot use chromedp.Poll, which the page's content security
// policy blocks.
func (b *browser) until(expression string) {
	b.Helper()
	for begun := time.Now(); !eval[bool](b, "!!("+expression+")"); time.Sleep(20 * time.Millisecond) {
		if time.Since(begun) > 10*time.Second {
			b.Fatalf("never true: %s", expression)
		}
	}
}

// checkNoErrors fails the test if the page made external requests or logged errors.
func (b *browser) checkNoErrors() {
	b.Helper()
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, w := range b.errors {
		b.Error(w)
	}
}

// TestPage checks the page of a small and a large cluster in a real browser.
func TestPage(t *testing.T) {
	in := chromium(t)
	for name, test := range map[string]func(*testing.T, context.Context){"layout": testLayout, "search": testSearch, "keyboard": testKeyboard, "escaping": testEscaping, "problems": testProblemList, "labels": testLabels, "removed": testRemovedNetwork, "wording": testWording, "services": testServices} {
		t.Run(name, func(t *testing.T) { test(t, in) })
	}
}

// testLayout checks, at phone and desktop sizes, that nothing is wider than the window and that the command of the
// first problem is visible without scrolling.
func testLayout(t *testing.T, in context.Context) {
	for _, c := range []struct {
		name          string
		source        Source
		width, height int64
		colours       string
	}{
		{"phone", home(), 360, 640, "light"},
		{"phone-dark", home(), 360, 640, "dark"},
		{"desk", home(), 1600, 1000, "light"},
		{"desk-dark", home(), 1600, 1000, "dark"},
		{"racks-phone", racks(), 360, 640, "dark"},
		{"racks-desk", racks(), 1600, 1000, "light"},
	} {
		t.Run(c.name, func(t *testing.T) {
			b := open(t, in, c.source, c.width, c.height, c.colours)
			const wide = `[...document.querySelectorAll('body, body *')].filter(e => e.getBoundingClientRect().right > document.documentElement.clientWidth + 1).map(e => e.outerHTML.slice(0, 200))`
			if out := eval[[]string](b, wide); len(out) > 0 {
				t.Errorf("%d elements are wider than the window: %s", len(out), out[0])
			}
			if bottom := eval[float64](b, `document.querySelector('.command').getBoundingClientRect().bottom`); bottom > float64(c.height) {
				t.Errorf("the first command ends at %v: below the window", bottom)
			}
			b.checkNoErrors()
			if dir := os.Getenv("ISTHMUS_PICTURES"); dir != "" {
				b.picture(dir + "/" + c.name + ".png")
			}
		})
	}
}

func (b *browser) picture(file string) {
	b.Helper()
	png, err := chromedp.Run(b.tab, chromedp.FullScreenshot(100))
	if err == nil {
		err = os.WriteFile(file, png, 0o644)
	}
	if err != nil {
		b.Fatal(err)
	}
}

// testProblemList checks that root causes are counted and numbered, that commands show their host and risk, and that
// consequences are collapsed into one line.
func testProblemList(t *testing.T, in context.Context) {
	s := home()
	s.problem(1, parseProblem(`{"code": "later", "level": "fault", "cause": "all is lost", "remedy": "only if so, run \u0060reboot\u0060", "run": "reboot", "on": "here", "harm": "ends containers"}`))
	b := open(t, in, s, 1600, 1000, "light")
	for selector, want := range map[string][]string{
		"#verdict":                         {"3 problems"},
		"#problems summary code":           {"later", "route-dead", "page-port"},
		"#problems .command p:first-child": {"Run on mini", "Run on attic-pi", "Run on mini"},
		"#problems .warn":                  {"Risk: ends containers"},
		"#problems li:last-child p":        {"Side effects that need no separate fix: 1 more problem"},
		"#hosts td:has(.mark)":             {"1 3 mini", "2 attic-pi"},
		"#picture .badge":                  {"2", "2"},
		"#events tr:last-child span":       nil, // the event text already names the host
	} {
		got := eval[[]string](b, `[...document.querySelectorAll('`+selector+`')].filter(e => e.checkVisibility()).map(e => e.textContent)`)
		if !slices.Equal(got, want) {
			t.Errorf("%s: %q, want %q", selector, got, want)
		}
	}
	for selector, want := range map[string]string{
		"#networks tbody tr": "tunnel · encrypted", "#networks tbody tr:last-child": "not\u00a0encrypted", "#foot": "container traffic is encrypted in 1 of 3 networks",
	} {
		if got := eval[string](b, `document.querySelector('`+selector+`').textContent`); !strings.Contains(got, want) {
			t.Errorf("%s: %q lacks %q", selector, got, want)
		}
	}
	b.checkNoErrors()
}

// testLabels checks that no label in the diagram of a small cluster overlaps a host or another label, and that a long
// version does not wrap.
func testLabels(t *testing.T, in context.Context) {
	const release = "0.8.0+1800000000.g01234567"
	for _, n := range []int{4, 6, 8} {
		s := plain([]string{"host1", "host2", "host3", "host4", "host5", "host6", "host7", "host8"}[:n]...)
		s.hosts[1].Info.Version = release
		s.setPath(1, 2, "xx")
		s.cut(1, 2)
		b := open(t, in, s, 1600, 1000, "light")
		for _, size := range []int64{1600, 1100, 660, 360} {
			call(b, emulation.SetDeviceMetricsOverride, emulation.SetDeviceMetricsOverrideParams{Width: size, Height: 1000, DeviceScaleFactor: 1})
			b.until(fmt.Sprintf(`innerWidth === %d && width === diagramWidth()`, size))
			const hidden = `(boxes => boxes.filter(([e, a]) => boxes.some(([f, b]) => e !== f && a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom))
				.map(([e]) => e.textContent))([...document.querySelectorAll('#picture :is(.host, .rtt, .badge)')].map(e => [e, e.getBoundingClientRect()]))`
			if out := eval[[]string](b, hidden); len(out) > 0 {
				t.Errorf("%d hosts, %d wide: %q cover each other", n, size, out)
			}
			if got := eval[int](b, `document.querySelectorAll('#picture :is(.rtt, .badge)').length`); n == 4 && size > 640 && got != n*(n-1)/2 {
				t.Errorf("%d hosts, %d wide: %d paths have a label", n, size, got)
			}
			const lines = `(range => (range.selectNodeContents(document.querySelector('#hosts tbody tr:nth-child(2) td:last-child span')), range.getClientRects().length))(new Range())`
			if got := eval[int](b, lines); size > 640 && got != 1 {
				t.Errorf("%d hosts, %d wide: %s has %d lines", n, size, release, got)
			}
			if dir := os.Getenv("ISTHMUS_PICTURES"); dir != "" {
				b.picture(fmt.Sprintf("%s/%d-hosts-%d.png", dir, n, size))
			}
		}
		b.checkNoErrors()
	}
}

// testSearch checks that a container beyond the first page can be found by name and through a URL, and that selecting a
// host shows its paths.
func testSearch(t *testing.T, in context.Context) {
	b := open(t, in, racks(), 1600, 1000, "light")
	b.do(chromedp.SendKeys(chromedp.CSS("#find"), "web-5999"))
	b.until(`document.querySelector('#containers tbody').textContent.startsWith('web-5999') && overview.found === 1`)
	eval[any](b, `location.hash = '10.100.0.77'`)
	b.until(`document.querySelector('#containers tbody').textContent.startsWith('pay-76')`)
	b.do(chromedp.SendKeys(chromedp.CSS("#find"), "nowhere"))
	b.until(`document.querySelector('#nothing').checkVisibility() && !document.querySelector('section:not([hidden])')`)
	b.do(chromedp.KeyEvent(kb.Escape))
	b.until(`document.querySelector('#hosts tbody').checkVisibility()`)
	eval[any](b, `choose(overview.hosts.findIndex(x => x.name === 'r03-n04'))`)
	b.until(`document.querySelector('#hosts tbody tr').textContent.includes('r09-n20all packets are lost')`)
	b.until(`document.querySelector('#containers h2').textContent === 'Containers on r03-n04' && overview.endpoints.every(e => overview.hosts[e.host].name === 'r03-n04')`)
	b.do(chromedp.SendKeys(chromedp.CSS("#find"), "web-4999"))
	b.until(`document.querySelector('#containers tbody').textContent.startsWith('web-4999')`)
	b.checkNoErrors()
}

// testKeyboard checks that the Tab key reaches every interactive element.
func testKeyboard(t *testing.T, in context.Context) {
	b := open(t, in, home(), 1600, 1000, "light")
	all := eval[int](b, `document.querySelectorAll('button, input, summary').values().filter(e => e.checkVisibility()).toArray().length`)
	eval[any](b, `window.reached = new Set(); addEventListener('focusin', e => reached.add(e.target))`)
	for range all {
		b.do(chromedp.KeyEvent(kb.Tab))
	}
	if reached := eval[int](b, `reached.size`); reached != all || all < 20 {
		t.Errorf("the tab key reaches %d of %d elements", reached, all)
	}
	b.checkNoErrors()
}

// testEscaping checks that user-chosen names are displayed as text and never interpreted as HTML.
func testEscaping(t *testing.T, in context.Context) {
	const evil = `<img/src=x/onerror=document.title='run'>`
	s := home()
	s.hosts[1].Info.Name = evil
	s.network(evil, "10.50.0.0/24", "vxlan", []int{0, 1}, evil+" "+evil+"2")
	s.problem(1, problem.New(problem.LinkDown, problem.Facts{Network: "10.50.0.0/24", Link: evil, Seen: evil}))
	s.events = append(s.events, report.Event{Time: ago(0), Text: evil})
	b := open(t, in, s, 1600, 1000, "light")
	for _, section := range []string{"problems", "hosts", "networks", "containers", "events"} {
		if !strings.Contains(eval[string](b, `document.querySelector('#`+section+`').textContent`), evil) {
			t.Errorf("section %s does not show %s", section, evil)
		}
	}
	if n := eval[int](b, `document.querySelectorAll('img').length`); n > 0 {
		t.Errorf("names became %d elements", n)
	}
	b.checkNoErrors()
}

// TestPicture takes the screenshot for the documentation. This command stores it:
//
//	go test -tags browser ./plugin/page -run TestPicture -update
func TestPicture(t *testing.T) {
	b := open(t, chromium(t), home(), 1200, 730, "light")
	shot, err := chromedp.Call(b.tab, page.CaptureScreenshot, page.CaptureScreenshotParams{Format: page.CaptureScreenshotFormatWebp, Quality: new(int64(90))})
	b.checkNoErrors()
	if err == nil && *update {
		err = os.WriteFile("../../docs/status.webp", shot.Data, 0o644)
	}
	if err != nil {
		t.Fatal(err)
	}
}

// testRemovedNetwork checks that a network that no longer exists on any host is not counted, and appears only in a search.
func testRemovedNetwork(t *testing.T, in context.Context) {
	s := plain("one", "two")
	before := len(s.registry.Networks)
	s.network("old", "10.50.0.0/24", "vxlan", nil)
	b := open(t, in, s, 1600, 1000, "light")
	if got := eval[string](b, `document.querySelector('#networks').textContent`); strings.Contains(got, "removed") {
		t.Errorf("the networks are %q, want none that is removed", got)
	}
	b.do(chromedp.SendKeys(chromedp.CSS("#find"), "removed"))
	b.until(`document.querySelector('#networks').textContent.includes('10.50.0.0/24')`)
	if got := eval[string](b, `document.querySelector('#sum').textContent`); !strings.Contains(got, fmt.Sprintf(" in %d network", before)) {
		t.Errorf("the headline is %q, want %d networks", got, before)
	}
	b.checkNoErrors()
}

func testServices(t *testing.T, in context.Context) {
	services := vip.Options("db=10.32.0.201 web=10.32.0.200,fd00:32::200").Services()
	services[0].Backends = []vip.Backend{}
	for n := range byte(50) {
		services[1].Backends = append(services[1].Backends, vip.Backend{Name: fmt.Sprint("<b>shop-web-", n), IPv4: netip.AddrFrom4([4]byte{10, 32, 1, n})})
	}

	s := plain("one", "two")
	s.local = []driver.NetworkStatus{{ID: 1, Services: services, Options: map[string]string{"allow_from": "web:5432 backup", "nat": "off"}}}
	b := open(t, in, s, 360, 640, "light")

	if got := eval[string](b, `document.querySelector('#networks').innerText`); !strings.Contains(got, "allow_from=web:5432 backup · nat=off") {
		t.Errorf("the networks lack their options:\n%s", got)
	}

	got := eval[string](b, `document.querySelector('#services').innerText`)
	for _, want := range []string{"none", "10.32.0.200 · fd00:32::200 · app", "<b>shop-web-4 10.32.1.4", "and 45 more"} {
		if !strings.Contains(got, want) {
			t.Errorf("the services lack %q:\n%s", want, got)
		}
	}

	b.checkNoErrors()
	if dir := os.Getenv("ISTHMUS_PICTURES"); dir != "" {
		b.picture(dir + "/services.png")
	}
}

// testWording checks that the page claims no more than it knows. A routed network may not use BGP, and a failed member
// may be a running host whose plugin is disabled.
func testWording(t *testing.T, in context.Context) {
	s := plain("one", "two")
	s.network("direct", "10.50.0.0/24", "routed", []int{0, 1})
	s.hosts[1].State = cluster.Failed
	b := open(t, in, s, 1600, 1000, "light")

	text := eval[string](b, `document.body.innerText`)
	for _, claim := range []string{"BGP", "offline"} {
		if strings.Contains(text, claim) {
			t.Errorf("the page contains %q", claim)
		}
	}
	for _, want := range []string{"routed point-to-point", "plugin unreachable"} {
		if !strings.Contains(text, want) {
			t.Errorf("the page lacks %q", want)
		}
	}

	b.checkNoErrors()
}
