package api

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/isthmus-net/isthmus/internal/labels"
)

// filters is the query parameter of that name. It contains the accepted values for each property.
type filters map[string][]string

// parseQuery returns the filters of a request. It refuses everything that would otherwise be ignored.
func parseQuery(query url.Values, supported ...string) (filters, error) {
	for key := range query {
		if key != "filters" && !hasNoEffect(key, query.Get(key)) {
			return nil, fmt.Errorf("isthmus does not support the parameter %q; omit it", key)
		}
	}

	f, err := decodeFilters(query.Get("filters"))
	if err != nil {
		return nil, err
	}

	for key := range f {
		if !slices.Contains(supported, key) {
			return nil, fmt.Errorf("isthmus supports the filters %q for this request, but not %q; omit that filter", supported, key)
		}
	}

	return f, nil
}

// hasNoEffect reports whether Docker's answer is the same without a parameter. Many clients send all parameters with their defaults.
func hasNoEffect(key, value string) bool {
	switch key {
	case "all", "trunc_cmd": // There are no stopped containers to add, and Docker ignores trunc_cmd.
		return true
	case "size", "verbose": // Docker reads all other values as true (moby, daemon/server/httputils/form.go).
		return slices.Contains([]string{"", "0", "no", "false", "none"}, strings.ToLower(value))
	case "limit":
		limit, err := strconv.Atoi(cmp.Or(value, "0"))
		return err == nil && limit <= 0
	case "scope":
		return value == "" || value == "local"
	case "since", "before", "until":
		return value == ""
	}

	return false
}

// decodeFilters accepts both of Docker's formats, in which the values are a list or the keys of an object.
func decodeFilters(text string) (filters, error) {
	var lists filters
	if text == "" || json.Unmarshal([]byte(text), &lists) == nil {
		return lists, nil
	}

	var sets map[string]map[string]bool
	if json.Unmarshal([]byte(text), &sets) != nil {
		return nil, errors.New(`the filters are invalid; specify JSON such as {"label":["KEY=VALUE"]}`)
	}

	lists = filters{}
	for key, set := range sets {
		lists[key] = slices.Collect(maps.Keys(set))
	}

	return lists, nil
}

// accepts reports whether a property has no filter, or has one of the given values.
func (f filters) accepts(property string, values ...string) bool {
	return len(f[property]) == 0 || slices.ContainsFunc(values, func(v string) bool { return slices.Contains(f[property], v) })
}

// parseContainerQuery returns the test that the query of a list of containers describes.
func parseContainerQuery(query url.Values) (func(labels.Container) bool, error) {
	f, err := parseQuery(query, "health", "label", "name", "network", "status")
	if err != nil {
		return nil, err
	}

	name, err := compileNames(f["name"])
	if err != nil {
		return nil, err
	}

	return func(c labels.Container) bool {
		var networks []string
		for _, at := range c.Attachments {
			networks = append(networks, at.Network.ID, at.Network.Name)
		}

		hasName := name.MatchString(c.Name) || name.MatchString("/"+c.Name)
		hasState := f.accepts("status", stateOf(c)) && f.accepts("health", healthOf(c))

		return hasName && hasState && f.accepts("network", networks...) && hasLabels(c, f["label"])
	}, nil
}

// parseNetworkQuery returns the test that the query of a list of networks describes. vmagent sends its filters for containers
// with this request too, and these two are valid for both lists.
func parseNetworkQuery(query url.Values) (func(labels.Network) bool, error) {
	f, err := parseQuery(query, "label", "name")
	if err != nil {
		return nil, err
	}

	name, err := compileNames(f["name"])
	if err != nil {
		return nil, err
	}

	// A reader sees no labels of networks, so no network matches a label.
	return func(n labels.Network) bool { return name.MatchString(n.Name) && len(f["label"]) == 0 }, nil
}

// maxPattern limits the filter "name". Counted repetitions are refused too, because they multiply the cost of a pattern.
const maxPattern = 256

func compileNames(patterns []string) (*regexp.Regexp, error) {
	joined := strings.Join(patterns, "|")
	if len(joined) > maxPattern || strings.Contains(joined, "{") {
		return nil, fmt.Errorf("the filter name has braces, or more than %d characters; use a simpler pattern", maxPattern)
	}

	compiled, err := regexp.Compile(joined)
	if err != nil {
		return nil, fmt.Errorf("the filter name must be a regular expression: %w", err)
	}

	return compiled, nil
}

// hasLabels reports whether a container has all of the labels, each of which has the form KEY or KEY=VALUE.
func hasLabels(c labels.Container, wanted []string) bool {
	for _, label := range wanted {
		key, value, hasValue := strings.Cut(label, "=")

		own, exists := c.Labels[key]
		if differs := hasValue && own != value; differs || !exists {
			return false
		}
	}

	return true
}
