package naming

import (
	"context"
	"errors"
	"io/fs"
	"sync"
	"time"

	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/labels"
	"github.com/isthmus-net/isthmus/internal/labels/api"
	"github.com/isthmus-net/isthmus/internal/labels/traefik"
	"github.com/isthmus-net/isthmus/internal/notify"
)

const (
	settingsTimeout = 30 * time.Second // for one attempt to read the settings of a proxy
	settingsRetry   = time.Minute      // after an attempt that has found incomplete settings
)

// errNoAnswer means that nothing is known about the settings of a proxy, so that it must wait for its list.
var errNoAnswer = errors.New("the engine does not answer")

// proxy is a local reader of Traefik's labels. labelService.mu guards its fields.
type proxy struct {
	id           string // of the container; empty without the Docker socket
	hasStarted   bool   // a goroutine reads the settings
	hasSettings  bool
	isUnanswered bool // an attempt has ended with errNoAnswer
	settings     traefik.Settings
	err          error // why the settings may be incomplete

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
		if err == nil || !isCurrent {
			return
		}

		pause := settingsRetry
		if errors.Is(err, errNoAnswer) {
			pause = time.Second
		}
		if !notify.Wait(ctx, nil, pause) {
			return
		}
	}
}

func (l *labelService) settingsOf(ctx context.Context, id string) (traefik.Settings, error) {
	ctx, cancel := context.WithTimeout(ctx, settingsTimeout)
	defer cancel()

	process, err := l.service.cfg.Engine.Process(ctx, id)
	if err != nil {
		return traefik.Settings{}, errNoAnswer
	}

	return traefik.ReadSettings(process, func(path string) ([]byte, error) {
		content, err := l.service.cfg.Engine.ReadFile(ctx, id, path)

		_, isRefused := errors.AsType[*engine.Error](err)
		if err == nil || isRefused || errors.Is(err, engine.ErrNoSmallFile) || err == fs.ErrNotExist { // A missing socket wraps that error.
			return content, err
		}

		return nil, errNoAnswer
	})
}

// setSettings returns false if the container is no longer a reader.
func (l *labelService) setSettings(sandbox string, p *proxy, settings traefik.Settings, err error) bool {
	l.mu.Lock()
	defer l.mu.Unlock()

	if l.proxies[sandbox] != p {
		return false
	}

	switch {
	case errors.Is(err, errNoAnswer):
		p.isUnanswered = true
	case err == nil || !p.hasSettings: // A repeated failure must not discard what the first attempt has found.
		p.hasSettings = true
		p.settings = settings
		p.err = err
		l.apply()
	}

	return true
}
