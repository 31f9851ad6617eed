package engine

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"net/url"
	"strings"
	"time"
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

// PluginManifest decodes the config.json of a managed plugin into manifest. Its mounts have their current sources.
func (c *Client) PluginManifest(ctx context.Context, id string, manifest any) error {
	return c.call(ctx, http.MethodGet, "/plugins/"+id+"/json", nil, nil, &struct{ Config any }{manifest})
}

// Privilege is a permission that a managed plugin needs.
type Privilege struct {
	Name  string
	Value []string
}

// PluginPrivileges returns the privileges of a plugin in a registry. If the engine cannot fetch the plugin's manifest, it
// returns no privileges and no error (moby, plugin/backend_linux.go, Privileges).
func (c *Client) PluginPrivileges(ctx context.Context, reference string) ([]Privilege, error) {
	ctx, cancel := context.WithTimeout(ctx, changeTimeout)
	defer cancel()

	var out []Privilege
	err := c.do(ctx, http.MethodGet, "/plugins/privileges", url.Values{"remote": {reference}}, nil, &out)

	return out, err
}

// PullPlugin installs a disabled plugin from a registry.
func (c *Client) PullPlugin(ctx context.Context, name, reference string, granted []Privilege) error {
	return c.download(ctx, "/plugins/pull", url.Values{"remote": {reference}, "name": {name}}, granted)
}

// UpgradePlugin replaces a disabled plugin with one from a registry. The ID, the state and the variables stay.
func (c *Client) UpgradePlugin(ctx context.Context, name, reference string, granted []Privilege) error {
	return c.download(ctx, "/plugins/"+name+"/upgrade", url.Values{"remote": {reference}}, granted)
}

// downloadTimeout allows for unpacking a plugin onto a slow memory card.
const downloadTimeout = 5 * time.Minute

// download sends a request whose response is a stream of progress messages. An error ends that stream.
func (c *Client) download(ctx context.Context, path string, query url.Values, granted []Privilege) error {
	ctx, cancel := context.WithTimeout(ctx, downloadTimeout)
	defer cancel()

	resp, err := c.send(ctx, http.MethodPost, path, query, granted)
	if err != nil {
		return err
	}
	defer drain(resp)

	for stream := json.NewDecoder(resp.Body); ; {
		var progress struct{ ErrorDetail *Error }

		switch err := stream.Decode(&progress); {
		case errors.Is(err, io.EOF):
			return nil
		case err != nil:
			return err
		case progress.ErrorDetail != nil:
			return errors.New(progress.ErrorDetail.Message)
		}
	}
}

// SetPlugin changes settings of a disabled plugin. Each assignment has the form NAME=value.
func (c *Client) SetPlugin(ctx context.Context, id string, assignments []string) error {
	ctx, cancel := context.WithTimeout(ctx, changeTimeout)
	defer cancel()

	return c.do(ctx, http.MethodPost, "/plugins/"+id+"/set", nil, assignments, nil)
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
