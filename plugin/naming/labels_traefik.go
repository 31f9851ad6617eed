package naming

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/labels"
	"github.com/isthmus-net/isthmus/internal/labels/api"
	"github.com/isthmus-net/isthmus/internal/labels/traefik"
)

const (
	settingsTimeout = 30 * time.Second // for one attempt to read the settings of a proxy
	settingsRetry   = time.Minute      // after an attempt that has found no settings
)

var (
	errNoAnswer   = errors.New("the Docker Engine does not answer")
	errNoSocket   = errors.New("the plugin has no access to the Docker socket")
	errNoEndpoint = errors.New("its command line, environment and configuration file do not contain " + api.Address)
)

// proxy is a local reader of Traefik's labels. labelService.mu guards its fields.
type proxy struct {
	ids         []string // of the containers in the sandbox; empty without the Docker socket
	since       time.Time
	hasSettings bool
	settings    traefik.Settings
	err         error // why the settings are unknown

	view   *labels.View
	report traefik.Report
}

// adaptToTraefik adds the access of Traefik to each sandbox that may read its labels. Traefik gets no list until its settings
// are known, because its constraints could admit containers that all labels would exclude. The caller must hold l.mu.
func (l *labelService) adaptToTraefik(accesses map[string]api.Access) {
	proxies := map[string]*proxy{}

	for sandbox, access := range accesses {
		if access.View == nil || !access.View.Prefixes().SelectsTraefik() {
			continue
		}

		p := l.proxies[sandbox]
		if ids := access.View.Sandbox(); p == nil || !slices.Equal(p.ids, ids) {
			p = &proxy{ids: ids, since: time.Now()}
			go l.readSettings(sandbox, p)
		}

		proxies[sandbox] = p
		p.view = access.View
		access.ForTraefik = &api.Access{}

		if p.hasSettings {
			access.ForTraefik.View, p.report = traefik.Adapt(access.View, p.settings)
		} else if p.err != nil && !errors.Is(p.err, errNoAnswer) {
			access.ForTraefik.Refusal = fmt.Errorf("isthmus cannot read the settings of Traefik in this container: %w; see `isthmus status` on this host", p.err)
		}

		accesses[sandbox] = access
	}

	l.proxies = proxies
}

// readSettings tries to read the settings of a proxy until they are known, or the container is no longer a reader.
func (l *labelService) readSettings(sandbox string, p *proxy) {
	settings, err := l.settingsOf(p.ids)

	l.mu.Lock()
	defer l.mu.Unlock()

	if l.proxies[sandbox] != p {
		return
	}

	p.settings, p.hasSettings, p.err = settings, err == nil, err

	if errors.Is(err, errNoAnswer) {
		time.AfterFunc(time.Second, func() { l.readSettings(sandbox, p) })
		return
	}
	if err != nil {
		time.AfterFunc(settingsRetry, func() { l.readSettings(sandbox, p) })
	}

	l.apply()
}

// settingsOf combines the settings of all containers in a sandbox, because each of them can be Traefik.
func (l *labelService) settingsOf(ids []string) (s traefik.Settings, _ error) {
	ctx, cancel := context.WithTimeout(context.Background(), settingsTimeout)
	defer cancel()

	missing := errNoSocket
	if len(ids) > 0 {
		missing = errNoEndpoint
	}

	for _, id := range ids {
		process, err := l.service.cfg.Engine.Process(ctx, id)
		if err != nil {
			return s, errNoAnswer
		}

		isFound, err := s.Read(process, api.Address, func(path string) ([]byte, error) { return l.readFile(ctx, id, path) })
		if err != nil {
			return s, err
		}
		if isFound {
			missing = nil
		}
	}

	return s, missing
}

func (l *labelService) readFile(ctx context.Context, id, path string) ([]byte, error) {
	content, err := l.service.cfg.Engine.ReadFile(ctx, id, path)

	_, isRefused := errors.AsType[*engine.Error](err)
	if err == nil || isRefused || errors.Is(err, engine.ErrNoSmallFile) || err == fs.ErrNotExist { // A missing socket wraps that error.
		return content, err
	}

	return nil, errNoAnswer
}

// unreadSettings returns why each Traefik that waits for its list gets none, by sandbox. Other clients need no settings.
func (l *labelService) unreadSettings() map[string]error {
	l.mu.Lock()
	defer l.mu.Unlock()

	out := map[string]error{}
	for sandbox, p := range l.proxies {
		isStuck := errors.Is(p.err, errNoAnswer) && time.Since(p.since) > settingsTimeout
		if isStuck || (p.err != nil && l.server.HasRefused(sandbox)) {
			out[sandbox] = p.err
		}
	}

	return out
}
