package naming

import (
	"fmt"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/labels"
	"github.com/isthmus-net/isthmus/internal/labels/traefik"
)

// maxProxyNotices keeps the status short if many sites differ.
const maxProxyNotices = 10

// proxyNotices describes how the views of the local proxies differ from the labels. These are not problems, because a rolling
// update causes some of them.
func (l *labelService) proxyNotices() (notices []string) {
	hostName := l.service.cfg.State().HostName

	l.mu.Lock()
	defer l.mu.Unlock()

	for _, p := range l.proxies {
		if p.hasSettings {
			notices = append(notices, p.notices(hostName)...)
		}
	}

	for key, s := range l.selections {
		if len(s.Superseded) > 0 {
			text := changeTexts[traefik.Superseded]
			notices = append(notices, fmt.Sprintf(text, key.reader, containersText(s.Superseded, hostName), "users or matchers of Caddy"))
		}
		if len(s.Clashing) > 0 {
			text := "Reader %s refuses the sites that import a snippet of %s, because they define it with different users or matchers. Give each snippet its own name."
			notices = append(notices, fmt.Sprintf(text, key.reader, containersText(s.Clashing, hostName)))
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
	traefik.Exposed: "Reader %[1]s does not see %[2]s, because another site also defines the %[3]s, and its routers would bypass the middlewares. " +
		"Give each site's service its own name.",
	traefik.Weaker: "Reader %[1]s refuses the requests of the %[3]s on %[2]s, because a replica has other middlewares for them. " +
		"Finish the rolling update, or remove the replica's host if it has failed.",
	traefik.Remembered:  "Reader %[1]s keeps the guards and middlewares of %[2]s until their host returns or is removed.",
	traefik.Constrained: "Reader %[1]s does not see %[2]s, because its constraints or its default rule use a label that is not selected.",
	traefik.Reflecting: "Reader %[1]s does not see %[2]s, because a server with port " + labels.Port + " could show all labels to visitors. " +
		"Use another port.",
}

func (p *proxy) notices(hostName func(cluster.HostID) string) (out []string) {
	reader := p.view.Grants[0].Reader.Name
	if own, exists := p.view.Containers[p.view.Self]; exists {
		reader = own.Name
	}

	for change, containers := range p.report {
		out = append(out, fmt.Sprintf(changeTexts[change.Kind], reader, containersText(containers, hostName), change.Subject))
	}

	if keys := slices.DeleteFunc(p.settings.Keys(), p.view.Prefixes().Selects); len(keys) > 0 {
		g := p.view.Grants[slices.IndexFunc(p.view.Grants, func(g labels.Grant) bool { return g.Reader.Prefixes.SelectsTraefik() })]

		out = append(out, fmt.Sprintf("Reader %s has constraints or a default rule with labels that it cannot see. Set the option labels.%s=%s,%s of network %s.",
			reader, g.Reader.Name, g.Reader.Prefixes, strings.ToLower(strings.Join(keys, ",")), g.Network.Name))
	}

	return out
}

func containersText(containers []labels.Container, hostName func(cluster.HostID) string) string {
	var names []string
	for _, c := range containers {
		names = append(names, c.Name+" on "+hostName(c.Host))
	}

	slices.Sort(names)

	return cluster.FormatList(slices.Compact(names))
}
