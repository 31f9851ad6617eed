package engine

import (
	"context"
	"net/http"
	"net/url"
	"strings"
)

// Plugin describes an installed managed plugin.
type Plugin struct {
	ID        string `json:"Id"`
	Name      string // includes the tag, as in the driver name of a network
	Reference string `json:"PluginReference"` // see Pulled
	Enabled   bool
	Config    struct {
		Interface struct{ Socket string }
		Mounts    []Mount                 // the effective mounts; Settings.Mounts is stale after an upgrade
		Env       []struct{ Name string } // the settings that the plugin declares
	}
	Settings struct {
		Mounts []Mount
		Env    []string
	}
}

// Pulled reports whether the plugin was pulled from an image registry, in which case its reference starts with the
// registry's host name. The reference of a locally created plugin is whatever the user typed, and an unrelated plugin
// may exist under that name on Docker Hub (moby, plugin/backend_linux.go).
func (p Plugin) Pulled() bool {
	registry, _, found := strings.Cut(p.Reference, "/")
	return found && (strings.ContainsAny(registry, ".:") || registry == "localhost")
}

// Setting returns the value of an environment variable and reports whether the plugin declares it.
func (p Plugin) Setting(name string) (value string, known bool) {
	for _, e := range p.Config.Env {
		known = known || e.Name == name
	}
	for _, e := range p.Settings.Env {
		if v, ok := strings.CutPrefix(e, name+"="); ok {
			value = v
		}
	}
	return value, known
}

// Mount is a host path that is mounted into a plugin.
type Mount struct{ Name, Source string }

// Plugin returns the managed plugin with the given ID or name.
func (c *Client) Plugin(ctx context.Context, id string) (Plugin, error) {
	var p Plugin
	return p, c.call(ctx, http.MethodGet, "/plugins/"+url.PathEscape(id)+"/json", nil, nil, &p)
}

// Plugins lists the managed plugins.
func (c *Client) Plugins(ctx context.Context) ([]Plugin, error) {
	var out []Plugin
	return out, c.call(ctx, http.MethodGet, "/plugins", nil, nil, &out)
}

// EnablePlugin starts a managed plugin. Docker then waits for its responses without a time limit, as after an installation.
func (c *Client) EnablePlugin(ctx context.Context, id string) error {
	return c.changePlugin(ctx, http.MethodPost, id+"/enable", url.Values{"timeout": {"0"}})
}

// DisablePlugin stops a managed plugin, even if networks use it.
func (c *Client) DisablePlugin(ctx context.Context, id string) error {
	return c.changePlugin(ctx, http.MethodPost, id+"/disable", url.Values{"force": {"1"}})
}

// RemovePlugin deletes a managed plugin and its state.
func (c *Client) RemovePlugin(ctx context.Context, id string) error {
	return c.changePlugin(ctx, http.MethodDelete, id, url.Values{"force": {"1"}})
}

func (c *Client) changePlugin(ctx context.Context, method, path string, query url.Values) error {
	ctx, cancel := context.WithTimeout(ctx, changeTimeout)
	defer cancel()
	return c.do(ctx, method, "/plugins/"+path, query, nil, nil)
}
