package naming

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/labels"
	"github.com/isthmus-net/isthmus/internal/labels/api"
	"github.com/isthmus-net/isthmus/internal/labels/traefik"
	"github.com/isthmus-net/isthmus/internal/notify"
)

const (
	// settingsTimeout limits one attempt to read the settings of a proxy. The proxy waits only for the first attempt.
	settingsTimeout = 30 * time.Second
	settingsRetry   = time.Minute

	maxProxyNotices = 10
)

// proxy is a local reader of Traefik's labels. labelService.mu guards its fields.
type proxy struct {
	id          string // of the container; empty without the Docker socket
	hasStarted  bool   // a goroutine reads the settings
	hasSettings bool
	settings    traefik.Settings
	err         error // why the settings may be incomplete

	view   *labels.View
	report traefik.Report
}

// adaptToTraefik changes the views that contain Traefik's labels, and withholds them until the settings of their readers are
// known. The caller must hold l.mu.
func (l *labelService) adaptToTraefik(accesses map[string]api.Access) {
	proxies := map[string]*proxy{}

	for sandbox, access := range accesses {
		view := access.View
		if view == nil || !view.Prefixes().SelectsTraefik() {
			continue
		}

		p := l.proxies[sandbox]
		if p == nil || p.id != view.Self {
			p = &proxy{id: view.Self, hasSettings: view.Self == ""}
			notify.Send(l.unread)
		}

		proxies[sandbox] = p

		if p.hasSettings {
			p.view = view
			p.report = traefik.Adapt(view, p.settings)
		} else {
			accesses[sandbox] = api.Access{}
		}
	}

	l.proxies = proxies
}

// readSettings reads the settings of each new proxy until ctx is canceled.
func (l *labelService) readSettings(ctx context.Context) error {
	var readers sync.WaitGroup
	defer readers.Wait()

	for {
		select {
		case <-ctx.Done():
			return nil
		case <-l.unread:
		}

		l.mu.Lock()
		for sandbox, p := range l.proxies {
			if !p.hasStarted && !p.hasSettings {
				p.hasStarted = true
				readers.Go(func() { l.readUntilKnown(ctx, sandbox, p) })
			}
		}
		l.mu.Unlock()
	}
}

func (l *labelService) readUntilKnown(ctx context.Context, sandbox string, p *proxy) {
	for {
		settings, err := l.settingsOf(ctx, p.id)
		if ctx.Err() != nil {
			return // The proxy must not get a list with incomplete settings because the plugin stops.
		}

		isCurrent := l.setSettings(sandbox, p, settings, err)
		if err == nil || !isCurrent || !notify.Wait(ctx, nil, settingsRetry) {
			return
		}
	}
}

func (l *labelService) settingsOf(ctx context.Context, id string) (traefik.Settings, error) {
	ctx, cancel := context.WithTimeout(ctx, settingsTimeout)
	defer cancel()

	engine := l.service.cfg.Engine

	process, err := engine.Process(ctx, id)
	for err != nil && notify.Wait(ctx, nil, time.Second) {
		process, err = engine.Process(ctx, id)
	}
	if err != nil {
		return traefik.Settings{}, err
	}

	return traefik.ReadSettings(process, func(path string) ([]byte, error) { return engine.ReadFile(ctx, id, path) })
}

// setSettings returns false if the container is no longer a reader.
func (l *labelService) setSettings(sandbox string, p *proxy, settings traefik.Settings, err error) bool {
	l.mu.Lock()
	defer l.mu.Unlock()

	if l.proxies[sandbox] != p {
		return false
	}

	// A repeated failure must not discard what the first attempt has found.
	if err == nil || !p.hasSettings {
		p.hasSettings = true
		p.settings = settings
		p.err = err
		l.apply()
	}

	return true
}

// proxyNotices describes how the views of the local proxies differ from the labels. These are not problems, because a rolling
// update causes some of them.
func (l *labelService) proxyNotices() (notices []string) {
	hostName := l.service.cfg.State().HostName

	l.mu.Lock()
	defer l.mu.Unlock()

	for _, p := range l.proxies {
		if p.view != nil {
			notices = append(notices, p.notices(hostName)...)
		}
	}

	slices.Sort(notices)

	if more := len(notices) - maxProxyNotices; more > 1 {
		return append(notices[:maxProxyNotices], fmt.Sprintf("%d more notices about readers are omitted.", more))
	}

	return notices
}

// changeTexts contains the notice for each kind of change. The arguments are the reader, the containers and the subject.
var changeTexts = map[traefik.ChangeKind]string{
	traefik.Superseded: "Reader %[1]s does not see %[2]s, because another container of the same site defines the %[3]s differently. " +
		"Finish the rolling update, or give all replicas the same labels.",
	traefik.Separated: "Reader %[1]s gets %[2]s as a separate site, because a container with other labels also has the %[3]s. " +
		"Unless a rolling update is in progress, give each site its own names.",
	traefik.Undefined: "Reader %[1]s refuses some requests for %[2]s, because no available container defines the %[3]s. " +
		"Start the container that defines it, or correct the name.",
	traefik.Constrained: "Reader %[1]s does not see %[2]s, because its constraints may exclude them by a label that is not selected.",
	traefik.Reflecting: "Reader %[1]s does not see %[2]s, because a server with port " + labels.Port + " could show all labels to visitors. " +
		"Use another port.",
}

func (p *proxy) notices(hostName func(cluster.HostID) string) (out []string) {
	reader := p.view.Grants[0].Reader.Name
	if own, exists := p.view.Containers[p.id]; exists {
		reader = own.Name
	}

	for change, containers := range p.report {
		names := map[string]bool{}
		for _, c := range containers {
			names[c.Name+" on "+hostName(c.Host)] = true
		}

		out = append(out, fmt.Sprintf(changeTexts[change.Kind], reader, cluster.FormatList(slices.Sorted(maps.Keys(names))), change.Subject))
	}

	if keys := slices.DeleteFunc(p.settings.ConstraintKeys(), p.view.Prefixes().Selects); len(keys) > 0 {
		g := p.view.Grants[slices.IndexFunc(p.view.Grants, func(g labels.Grant) bool { return g.Reader.Prefixes.SelectsTraefik() })]

		out = append(out, fmt.Sprintf("Reader %s has constraints on labels that it cannot see. Set the option labels.%s=%s,%s of network %s.",
			reader, g.Reader.Name, g.Reader.Prefixes, strings.ToLower(strings.Join(keys, ",")), g.Network.Name))
	}

	if p.err != nil {
		out = append(out, fmt.Sprintf("Reader %s may have constraints that isthmus cannot check: %v. Select every label that they use.", reader, p.err))
	}

	return out
}
