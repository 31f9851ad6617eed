package container

import (
	"strings"
	"testing"
)

func TestNeedsPortForTraefik(t *testing.T) {
	for text, want := range map[string]bool{
		"":                                false,
		"app.routers.a=b":                 false,
		"traefik.enable=true":             true,
		"Traefik.HTTP.Routers.web.rule=x": true,

		"traefik.enable=false traefik.http.routers.web.rule=x":                   false,
		"traefik.enable=true traefik.http.services.a.loadBalancer.server.port=1": false,
		"traefik.enable=true traefik.http.services.a.loadbalancer.server.url=x":  false,
	} {
		labels := map[string]string{}
		for label := range strings.FieldsSeq(text) {
			key, value, _ := strings.Cut(label, "=")
			labels[key] = value
		}

		if NeedsPortForTraefik(labels) != want {
			t.Errorf("%q: want %t", text, want)
		}
	}
}
