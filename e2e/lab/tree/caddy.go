package tree

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
)

const (
	caddyModule  = "github.com/lucaslorentz/caddy-docker-proxy/v2"
	caddyVersion = "v2.13.1"
)

// The module is a plugin for Caddy, so it has no main package.
const (
	caddyGoMod = "module caddy\ngo 1.27\nrequire " + caddyModule + " " + caddyVersion + "\n"
	caddyMain  = `package main

import (
	caddy "github.com/caddyserver/caddy/v2/cmd"
	_ "github.com/caddyserver/caddy/v2/modules/standard"
	_ "` + caddyModule + `"
)

func main() { caddy.Main() }
`
)

// Caddy returns the path of caddy-docker-proxy. If it is not cached, building it takes minutes.
func Caddy(ctx context.Context) (string, error) {
	dir, err := Cached("caddy-docker-proxy-"+caddyVersion, func(dir string) error {
		write := func(name, content string) error {
			return os.WriteFile(filepath.Join(dir, name), []byte(content), 0o644)
		}
		if err := errors.Join(os.MkdirAll(dir, 0o755), write("go.mod", caddyGoMod), write("main.go", caddyMain)); err != nil {
			return err
		}

		build := exec.CommandContext(ctx, "go", "build", "-mod=mod", "-ldflags", "-s -w", "-o", "caddy")
		build.Dir = dir
		build.Env = append(os.Environ(), buildFlags, "CGO_ENABLED=0")

		if out, err := build.CombinedOutput(); err != nil {
			return fmt.Errorf("build caddy-docker-proxy: %w: %s", err, tail(string(out), 5))
		}

		return nil
	})

	return filepath.Join(dir, "caddy"), err
}
