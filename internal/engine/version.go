package engine

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strings"
)

// apiVersion is a version of the engine API.
type apiVersion struct{ major, minor int }

// preferredVersion is the first version that has all fields that this package uses. An engine omits or ignores the fields
// that are newer than the version of a request, so raise it before you use such a field.
var preferredVersion = apiVersion{1, 52}

// maxVersionAttempts allows for the remembered version, the preferred version, and the engine's newest version.
const maxVersionAttempts = 3

func (v apiVersion) prefix() string { return fmt.Sprintf("/v%d.%d", v.major, v.minor) }

func (v apiVersion) before(other apiVersion) bool {
	if v.major != other.major {
		return v.major < other.major
	}

	return v.minor < other.minor
}

// send sends a request and returns the response, whose body the caller must close. It returns an *Error if the status
// is not 2xx.
//
// The engine can be replaced between any two requests, so the request itself negotiates the version. Each response names
// the engine's newest version, and a request with an unsupported version has no effect (moby,
// daemon/server/middleware/version.go).
func (c *Client) send(ctx context.Context, method, path string, query url.Values, body any) (*http.Response, error) {
	// A change cannot be repeated if an upgraded engine accepts the remembered version and ignores some fields.
	isRead := method == http.MethodGet

	version := preferredVersion
	if last := c.version.Load(); last != nil && isRead {
		version = *last
	}

	for attempt := 1; ; attempt++ {
		resp, err := c.roundTrip(ctx, method, version.prefix()+path, query, body)
		if err != nil {
			return nil, err
		}

		err = responseError(resp)
		isRefused := isVersionRefusal(err)
		best := bestVersion(version, resp.Header, isRefused)

		if best != version && (isRead || isRefused) && attempt < maxVersionAttempts {
			resp.Body.Close() // Draining would wait for the end of an event stream.
			version = best

			continue
		}

		if err != nil {
			return nil, err
		}

		c.version.Store(&version)

		return resp, nil
	}
}

// bestVersion returns the version that a request should have used, according to the header of its response.
func bestVersion(sent apiVersion, header http.Header, isRefused bool) apiVersion {
	var newest apiVersion
	if _, err := fmt.Sscanf(header.Get("Api-Version"), "%d.%d", &newest.major, &newest.minor); err != nil {
		return sent
	}

	switch {
	case newest.before(preferredVersion):
		return newest
	case isRefused && sent == preferredVersion: // The engine no longer supports the preferred version.
		return newest
	case isRefused || sent.before(preferredVersion):
		return preferredVersion
	}

	return sent
}

// isVersionRefusal reports whether the engine found the version too old or too new. Only the message distinguishes this
// error from other invalid requests.
func isVersionRefusal(err error) bool {
	failed, ok := errors.AsType[*Error](err)

	return ok && failed.Status == http.StatusBadRequest && strings.Contains(failed.Message, "API version")
}
