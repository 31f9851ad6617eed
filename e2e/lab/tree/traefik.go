package tree

import (
	"context"
	"fmt"
	"os/exec"
	"path/filepath"
)

const traefikVersion = "3.7"

// Traefik returns the path of Traefik. Debian has no package for it, so it comes from conda-forge unless it is on the PATH.
func Traefik(ctx context.Context) (string, error) {
	if path, err := exec.LookPath("traefik"); err == nil {
		return path, nil
	}

	dir, err := Cached("traefik-"+traefikVersion, func(dir string) error {
		micromamba, err := exec.LookPath("micromamba")
		if err != nil {
			return fmt.Errorf("neither traefik nor micromamba is on the PATH: install Traefik %s, or micromamba to fetch it from conda-forge", traefikVersion)
		}

		cmd := exec.CommandContext(ctx, micromamba, "create", "--yes", "--prefix", dir, "--override-channels", "--channel", "conda-forge", "traefik="+traefikVersion)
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
