package engine

import (
	"archive/tar"
	"context"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"net/url"

	"github.com/isthmus-net/isthmus/internal/container"
)

// maxFileSize is the size, in bytes, of the largest file that ReadFile returns.
const maxFileSize = 256 << 10

// ErrNoSmallFile is returned for a file that ReadFile does not read.
var ErrNoSmallFile = fmt.Errorf("it is not a regular file of at most %d KiB", maxFileSize>>10)

// Process returns the command line and the environment of a container. They can contain secrets.
func (c *Client) Process(ctx context.Context, id string) (container.Process, error) {
	var in struct {
		Args   []string
		Config struct {
			Env        []string
			WorkingDir string
		}
	}

	err := c.do(ctx, http.MethodGet, "/containers/"+id+"/json", nil, nil, &in)

	return container.Process{Args: in.Args, Env: in.Config.Env, Dir: in.Config.WorkingDir}, err
}

// ReadFile returns a small file of a container, or fs.ErrNotExist.
func (c *Client) ReadFile(ctx context.Context, id, path string) ([]byte, error) {
	content, target, err := c.readArchive(ctx, id, path)
	if target != "" {
		content, _, err = c.readArchive(ctx, id, target)
	}

	return content, err
}

// readArchive returns the content of a file, or the final target of a symbolic link.
func (c *Client) readArchive(ctx context.Context, id, path string) (content []byte, target string, err error) {
	resp, err := c.send(ctx, http.MethodGet, "/containers/"+id+"/archive", url.Values{"path": {path}}, nil)
	if isNotFound(err) {
		return nil, "", fs.ErrNotExist
	}
	if err != nil {
		return nil, "", err
	}
	defer resp.Body.Close() // Draining could read a whole directory.

	archive := tar.NewReader(resp.Body)

	header, err := archive.Next()
	if err != nil {
		return nil, "", err
	}

	if header.Typeflag != tar.TypeReg || header.Size > maxFileSize {
		return nil, linkTarget(resp.Header), ErrNoSmallFile
	}

	content, err = io.ReadAll(archive)

	return content, "", err
}

// linkTarget returns "" unless the response to a request for an archive describes a symbolic link.
func linkTarget(header http.Header) string {
	var stat struct{ LinkTarget string }

	text, _ := base64.StdEncoding.DecodeString(header.Get("X-Docker-Container-Path-Stat"))
	_ = json.Unmarshal(text, &stat)

	return stat.LinkTarget
}
