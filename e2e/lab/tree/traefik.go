package tree

import (
	"context"
	"fmt"
	"os/exec"
	"path/filepath"
)

// Traefik returns the path of Traefik 3. Debian has no package for it, so it comes from conda-forge unless it is on the PATH.
func Traefik(ctx context.Context) (string, error) { return traefik(ctx, "traefik", "3.7") }

// Traefik2 returns the path of Traefik 2, whose name on the PATH is traefik2.
func Traefik2(ctx context.Context) (string, error) { return traefik(ctx, "traefik2", "2.11") }

func traefik(ctx context.Context, command, version string) (string, error) {
	if path, err := exec.LookPath(command); err == nil {
		return path, nil
	}

	dir, err := Cached("traefik-"+version, func(dir string) error {
		micromamba, err := exec.LookPath("micromamba")
		if err != nil {
			return fmt.Errorf("neither %s nor micromamba is on the PATH: install Traefik %s, or micromamba to fetch it from conda-forge", command, version)
		}

		cmd := exec.CommandContext(ctx, micromamba, "create", "--yes", "--prefix", dir, "--override-channels", "--channel", "conda-forge", "traefik="+version)
		if out, err := cmd.CombinedOutput(); err != nil {
			return fmt.Errorf("install Traefik from conda-forge: %w: %s", err, tail(string(out), 5))
		}

		return nil
	})
	if err != nil {
		return "", err
	}

	return filepath.Join(dir, "bin/traefik"), nil
}
