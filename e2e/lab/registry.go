package lab

import (
	"archive/tar"
	"bytes"
	"context"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab/boot"
)

const (
	registryName    = "registry"
	registryPort    = 5000
	registryAddress = "registry:5000"
	registryConfig  = `version: 0.1
log: {level: warn}
storage:
  filesystem: {rootdirectory: /var/lib/registry}
  delete: {enabled: true}
http: {addr: ":5000"}
`
)

// Registry returns the address under which hosts reach the lab's image registry.
func (l *Lab) Registry() string { return registryAddress }

func (l *Lab) startRegistry(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	const config, log = "/etc/lab-registry.yml", "/var/log/registry.log"
	if err := l.sw.WriteFile(config, registryConfig, 0o644); err != nil {
		return err
	}
	pid, err := l.sw.start(ctx, log, "docker-registry", "serve", config)
	if err != nil {
		return fmt.Errorf("start registry: %w", err)
	}
	return await(ctx, "start registry", func() (bool, error) {
		if !l.sw.running(pid) {
			output, _ := os.ReadFile(l.sw.disk(log))
			return false, fmt.Errorf("the process exited:\n%s", tail(string(output), 10))
		}
		return l.sw.listens(registryPort), nil
	})
}

// listens reports whether a node has a TCP socket listening on the port on all addresses, according to proc_net_tcp(5).
func (n *node) listens(port int) bool {
	file, anyAddr := "tcp6", strings.Repeat("0", 32)
	if !HasIPv6() {
		file, anyAddr = "tcp", strings.Repeat("0", 8)
	}

	b, err := os.ReadFile(fmt.Sprintf("/proc/%d/net/%s", n.pid().Pid, file))
	return err == nil && strings.Contains(string(b), fmt.Sprintf("%s:%04X %[1]s:0000 0A", anyAddr, port))
}

// PushPlugin creates a managed plugin from dir, which contains config.json and rootfs, and pushes it to the lab's
// registry as isthmus:latest. It returns the reference to install.
func (l *Lab) PushPlugin(ctx context.Context, dir string) (string, error) {
	return l.PushPluginAs(ctx, dir, "isthmus:latest")
}

// PushPluginAs is like PushPlugin with a different name and tag.
func (l *Lab) PushPluginAs(ctx context.Context, dir, name string) (string, error) {
	h := l.Host(1)
	const copied = "/var/tmp/plugin"
	ref := registryAddress + "/" + name
	if err := h.CopyDir(dir, copied); err != nil {
		return "", err
	}
	defer os.RemoveAll(h.Path(copied))
	if _, err := h.Docker(ctx, "plugin", "create", ref, copied); err != nil {
		return "", err
	}
	_, err := h.Docker(ctx, "plugin", "push", ref)
	if _, rmErr := h.Docker(ctx, "plugin", "rm", "-f", ref); err == nil {
		err = rmErr
	}
	return ref, err
}

// PushImage pushes [Image] to the lab's registry and returns its reference. Swarm nodes query the registry for each
// task, and wait for a long time if it is unreachable.
func (l *Lab) PushImage(ctx context.Context) (string, error) {
	const ref = registryAddress + "/box"
	if _, err := l.Host(1).Docker(ctx, "tag", Image, ref); err != nil {
		return "", err
	}
	_, err := l.Host(1).Docker(ctx, "push", ref)
	return ref, err
}

// InstallPlugin installs and enables a plugin from the registry under the alias isthmus. Settings have the format of
// docker plugin install, for example JOIN=host1. ISTHMUS_LAB_SETTINGS adds settings for all hosts.
func (h *Host) InstallPlugin(ctx context.Context, ref string, settings ...string) error {
	args := []string{"plugin", "install", "--grant-all-permissions", "--alias", "isthmus", ref}
	_, err := h.Docker(ctx, slices.Concat(args, settings, strings.Fields(os.Getenv("ISTHMUS_LAB_SETTINGS")))...)
	return err
}

// Image is the container image that every engine of a lab has. It contains BusyBox and the box tool.
const Image = "lab/box"

const (
	toolPackage = "github.com/isthmus-net/isthmus/e2e/lab/box"
	busybox     = "/bin/busybox"
)

// toolPath returns the path of the box tool on the machine. The file exists as long as the lab does.
func (l *Lab) toolPath() string { return filepath.Join(l.dir, "box") }

// prebuilt is the environment variable that can hold the path of a prebuilt box tool.
const prebuilt = "ISTHMUS_LAB_TOOL"

func (l *Lab) buildTool(ctx context.Context) error {
	if tool := os.Getenv(prebuilt); tool != "" {
		if err := os.MkdirAll(l.dir, 0o755); err != nil {
			return err
		}
		if out, err := exec.CommandContext(ctx, "cp", tool, l.toolPath()).CombinedOutput(); err != nil {
			return fmt.Errorf("copy the tool from $%s: %w: %s", prebuilt, err, out)
		}
		return nil
	}
	cmd := exec.CommandContext(ctx, "go", "build", "-trimpath", "-ldflags", "-s -w", "-o", l.toolPath(), toolPackage)
	cmd.Env = append(os.Environ(), "CGO_ENABLED=0")
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("build %s: %w; run it inside the repository: %s", toolPackage, err, out)
	}
	return nil
}

// installTool puts the box tool on the disk of a node that is not running.
func installTool(tool string, n *node) error {
	path := n.disk(boot.Tool)
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return err
	}
	return os.Link(tool, path)
}

// buildImage returns the file system of Image as a tar archive.
func buildImage(tool string) ([]byte, error) {
	var b bytes.Buffer
	w := tar.NewWriter(&b)
	out, err := exec.Command(busybox, "--list").Output()
	if err != nil {
		return nil, fmt.Errorf("build image: %w; install busybox with scripts/install lab", err)
	}
	add := func(h tar.Header, content []byte) {
		h.Size = int64(len(content))
		if err == nil {
			err = w.WriteHeader(&h)
		}
		if err == nil {
			_, err = w.Write(content)
		}
	}
	for _, dir := range []string{"bin", "sbin", "usr", "usr/bin", "usr/sbin", "etc", "root", "tmp", "var", "var/run", "proc", "sys", "dev"} {
		add(tar.Header{Name: dir + "/", Typeflag: tar.TypeDir, Mode: 0o755}, nil)
	}
	add(tar.Header{Name: "etc/passwd", Mode: 0o644}, []byte("root:x:0:0:root:/root:/bin/sh\n"))
	add(tar.Header{Name: "etc/group", Mode: 0o644}, []byte("root:x:0:\n"))
	for name, path := range map[string]string{"bin/busybox": busybox, "bin/box": tool} {
		content, readErr := os.ReadFile(path)
		if readErr != nil {
			return nil, fmt.Errorf("build image: %w", readErr)
		}
		add(tar.Header{Name: name, Mode: 0o755}, content)
	}
	for applet := range strings.FieldsSeq(string(out)) {
		if applet != "busybox" {
			add(tar.Header{Name: "bin/" + applet, Typeflag: tar.TypeSymlink, Linkname: "busybox"}, nil)
		}
	}
	if err == nil {
		err = w.Close()
	}
	if err != nil {
		return nil, fmt.Errorf("build image: %w", err)
	}
	return b.Bytes(), nil
}

func (h *Host) importImage(ctx context.Context, image []byte) error {
	query := url.Values{"fromSrc": {"-"}, "repo": {Image}, "tag": {"latest"}, "changes": {`CMD ["/bin/sh"]`}}
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://docker/images/create?"+query.Encode(), bytes.NewReader(image))
	if err != nil {
		return err
	}
	resp, err := h.Client().Do(req)
	if err != nil {
		return fmt.Errorf("import image on %s: %w", h.Name, err)
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if err != nil {
		return fmt.Errorf("import image on %s: %w", h.Name, err)
	}
	if resp.StatusCode != http.StatusOK || bytes.Contains(body, []byte(`"error"`)) {
		return fmt.Errorf("import image on %s: %s: %s", h.Name, resp.Status, body)
	}
	return nil
}
