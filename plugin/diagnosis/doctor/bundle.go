package doctor

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/url"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/textfile"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/disk"
	"github.com/isthmus-net/isthmus/plugin/report"
	"github.com/isthmus-net/isthmus/plugin/stored"
)

// BundleFile is a file in a diagnostic bundle.
type BundleFile struct {
	Name string `json:"name"`
	What string `json:"what"`
	text string
}

// Bundle writes a diagnostic bundle for a bug report to file, and returns the list of its contents. It fails if file
// already exists.
func (h *Collector) Bundle(ctx context.Context, file string, f Facts, r Report) ([]BundleFile, error) {
	to, err := os.OpenFile(file, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if errors.Is(err, fs.ErrExist) {
		return nil, fmt.Errorf("write bundle: %s already exists; choose another file name", file)
	}
	if err != nil {
		return nil, fmt.Errorf("write bundle: %w", err)
	}
	parts := h.bundleFiles(ctx, f, r)
	if err := errors.Join(archive(to, parts, newRedactor(h.secrets(ctx, f))), to.Close()); err != nil {
		return nil, fmt.Errorf("write bundle: %w", errors.Join(err, os.Remove(file)))
	}
	return parts, nil
}

// archive writes parts as a tar.gz archive, with secrets redacted.
func archive(to io.Writer, parts []BundleFile, clean redactor) error {
	compressed := gzip.NewWriter(to)
	files := tar.NewWriter(compressed)
	for _, p := range parts {
		text := clean.redact(p.text)
		if err := files.WriteHeader(&tar.Header{Name: "isthmus-doctor/" + p.Name, Mode: 0o600, Size: int64(len(text)), ModTime: time.Now()}); err != nil {
			return err
		}
		if _, err := io.WriteString(files, text); err != nil {
			return err
		}
	}
	return errors.Join(files.Close(), compressed.Close())
}

// bundleFiles collects the contents of a bundle. The result is not yet redacted.
func (h *Collector) bundleFiles(ctx context.Context, f Facts, r Report) []BundleFile {
	found, _ := json.MarshalIndent(r, "", "  ")
	sysctls := ""
	out := []BundleFile{
		{"doctor.json", "results of the checks", string(found)},
		{"versions.txt", "versions of isthmus, Docker, the kernel and the operating system", versions(f)},
		{"settings.txt", "settings of the plugin", strings.Join(h.settings(f), "\n")},
	}
	for _, pattern := range []string{"ipv4/ip_forward", "ipv[46]/conf/*/forwarding", "ipv4/conf/*/rp_filter", "ipv[46]/neigh/default/gc_thresh*", "bridge/*"} {
		files, _ := filepath.Glob("/proc/sys/net/" + pattern)
		for _, file := range files {
			name := strings.TrimPrefix(file, "/proc/sys/")
			sysctls += name + " = " + sysctl(name) + "\n"
		}
	}
	out = append(out, BundleFile{"sysctls.txt", "sysctls for forwarding, reverse-path filtering, neighbor tables and bridges", sysctls})
	for _, name := range []string{"status", "members", "networks", "endpoints", "ipam"} {
		var answer json.RawMessage
		if h.Socket == "" || h.Get(ctx, name, &answer) != nil {
			continue // The reason is in doctor.json.
		}
		var indented bytes.Buffer
		if json.Indent(&indented, answer, "", "  ") == nil {
			out = append(out, BundleFile{name + ".json", "isthmus " + name + " --json", indented.String()})
		}
	}
	if len(h.state) > 0 {
		var lines []string
		for _, o := range h.state {
			lines = append(lines, o.String())
		}
		slices.Sort(lines)
		out = append(out, BundleFile{"kernel.txt", "interfaces, routes, neighbors and firewall rules of isthmus", strings.Join(lines, "\n")})
	}
	if len(h.journal) > 0 {
		out = append(out, BundleFile{"log.txt", fmt.Sprintf("the last %d lines of the plugin's log", len(h.journal)), strings.Join(h.journal, "\n")})
	}
	return out
}

func versions(f Facts) string {
	var u unix.Utsname
	_ = unix.Uname(&u)
	text := fmt.Sprintf("command %s\nengine  %s\nkernel  %s %s\n", f.Version, f.Engine.ServerVersion, unix.ByteSliceToString(u.Release[:]), unix.ByteSliceToString(u.Machine[:]))
	if f.Status != nil {
		text += "plugin  " + f.Status.Version + "\n"
	}
	b, _ := os.ReadFile(disk.HostPath("/etc/os-release"))
	return text + string(b)
}

// settings returns the plugin's settings as NAME=value lines. It omits the cluster key and all variables that are not
// isthmus settings.
func (h *Collector) settings(f Facts) (out []string) {
	for _, line := range h.assignments(f) {
		name, _, _ := strings.Cut(line, "=")
		if name = strings.ToUpper(strings.TrimSpace(name)); name != keyVariable && slices.Contains(settingNames, name) && !slices.Contains(out, line) {
			out = append(out, line)
		}
	}
	return out
}

const keyVariable = "CLUSTER_KEY"

var settingNames = func() (out []string) {
	for _, f := range reflect.VisibleFields(reflect.TypeFor[config.Settings]()) {
		if name := f.Tag.Get("env"); name != "" {
			out = append(out, name)
		}
	}
	return out
}()

// assignments returns all lines that may contain settings. They come from the environment and flags of the plugin's
// process, from its settings file, and from Docker's configuration of the plugin, which is available even if the plugin
// is disabled.
func (h *Collector) assignments(f Facts) (out []string) {
	if h.process != 0 {
		out = strings.Split(h.process.read("environ"), "\x00")
		for _, name := range settingNames {
			if value := h.process.Argument("--"+strings.ToLower(strings.ReplaceAll(name, "_", "-")), ""); value != "" {
				out = append(out, name+"="+value)
			}
		}
	}
	for _, p := range f.Plugins {
		out = append(out, p.Settings.Env...)
	}
	settings := readSecretText(h.process.Argument("--settings", "/etc/isthmus/isthmus.conf"))
	return append(out, strings.Split(settings, "\n")...)
}

// readSecretText returns the text of a file that may contain secrets. It drops zero bytes, so that a secret is redacted
// even if its file is UTF-16 without a byte-order mark.
func readSecretText(file string) string {
	b, _ := os.ReadFile(file)
	text, _ := textfile.Decode(b)

	return strings.ReplaceAll(text, "\x00", "")
}

// secrets returns all secrets on this host: the cluster keys, the BGP passwords, and the private keys in the plugin's
// state.
func (h *Collector) secrets(ctx context.Context, f Facts) (out []string) {
	var key report.Key
	if h.Socket != "" && h.Get(ctx, "key", &key) == nil {
		out = append(out, secretsIn(key.Key)...)
	}
	for _, line := range h.assignments(f) {
		if name, value, _ := strings.Cut(line, "="); strings.EqualFold(strings.TrimSpace(name), keyVariable) {
			out = append(out, secretsIn(value)...)
		}
	}
	files := []string{"/etc/isthmus/key", "/etc/isthmus/bgp", h.process.Argument("--key-file", ""), h.process.Argument("--bgp-passwords", "")}
	for _, line := range h.assignments(f) {
		if name, file, _ := strings.Cut(line, "="); name == "KEY_FILE" || name == "BGP_PASSWORD_FILE" {
			files = append(files, disk.HostPath(file))
		}
	}
	for _, p := range f.Plugins {
		for _, m := range slices.Concat(p.Config.Mounts, p.Settings.Mounts) {
			if m.Name == "key" || m.Name == "bgp" {
				files = append(files, m.Source)
			}
		}
	}
	for _, name := range []string{config.KeyCopy, config.PasswordCopy, stored.OwnKeyFile, "rotated", "identity", "wireguard"} {
		files = append(files, filepath.Join(f.Disk.Dir, name))
	}
	for _, file := range files {
		if info, err := os.Stat(file); err == nil && info.Mode().IsRegular() {
			out = append(out, secretsIn(readSecretText(file))...)
		}
	}
	return out
}

// redacted replaces each secret in a bundle.
const redacted = "[hidden]"

var (
	// secretAssignment matches a value whose name indicates a secret, in settings, logs or JSON.
	secretAssignment = regexp.MustCompile(`(?i)([\w.-]*(?:cluster[_-]?key|passw(?:or)?d|secret|token|private[_-]?key|preshared[_-]?key)\\*"?\s*[:=]\s*)(\\*["'])?([^\s"'\\,}\]]+)`)
	// keyLike matches 32 or more bytes in base64, which is the format of WireGuard keys, host keys and the recommended
	// cluster key. Public keys look the same, so they are also redacted.
	keyLike = regexp.MustCompile(`[A-Za-z0-9+/_-]{42,}={1,2}`)
)

// A redactor removes secrets from text. Every file of a bundle passes through it.
type redactor struct{ known []string }

// minSecretLen is the length in bytes below which a secret cannot be distinguished from ordinary words.
const minSecretLen = 5

// newRedactor returns a redactor that recognizes the given secrets in plain, JSON-quoted, URL-escaped and base64 form.
func newRedactor(secrets []string) redactor {
	var known []string
	for _, s := range secrets {
		if s = strings.TrimSpace(s); len(s) < minSecretLen {
			continue
		}
		quoted, _ := json.Marshal(s)
		inner := string(quoted[1 : len(quoted)-1])
		again, _ := json.Marshal(inner) // quoted twice, as in a plugin log line inside Docker's log
		known = append(known, s, inner, string(again[1:len(again)-1]), url.QueryEscape(s), url.PathEscape(s),
			base64.RawStdEncoding.EncodeToString([]byte(s)), base64.RawURLEncoding.EncodeToString([]byte(s)))
	}
	slices.SortFunc(known, func(a, b string) int { return len(b) - len(a) }) // Replace a secret before any of its substrings.
	return redactor{known}
}

func (r redactor) redact(text string) string {
	for _, secret := range r.known {
		text = strings.ReplaceAll(text, secret, redacted)
	}
	return keyLike.ReplaceAllString(secretAssignment.ReplaceAllString(text, "${1}${2}"+redacted), redacted)
}

// longString matches JSON strings that are too long to be field names.
var longString = regexp.MustCompile(`"([^"]{16,})"`)

// secretsIn returns every part of a secret file that may be a secret: each line with and without quotes, the rest of
// each line after its first word (as in BGP password files), and long JSON strings.
func secretsIn(text string) (out []string) {
	for line := range strings.Lines(text) {
		line = strings.TrimSpace(line)
		_, rest, _ := strings.Cut(strings.ReplaceAll(line, "=", " "), " ")
		for _, s := range []string{line, rest, line[len(line)-len(rest):]} {
			out = append(out, s, strings.Trim(strings.TrimSpace(s), `"'`))
		}
	}
	for _, s := range longString.FindAllStringSubmatch(text, -1) {
		out = append(out, s[1])
	}
	return append(out, text)
}
