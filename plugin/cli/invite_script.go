package cli

import (
	"bufio"
	"bytes"
	"compress/gzip"
	"crypto/sha256"
	_ "embed"
	"encoding/base64"
	"fmt"
	"io"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/plugin/bundle"
)

//go:embed join.sh
var joinScript string

// onTruncation precedes the script. It runs when the shell exits, unless a complete script has replaced it.
const onTruncation = `trap 'echo "isthmus: the invitation is incomplete, and nothing was changed. Check the connection, and repeat the invitation" >&2; exit 1' EXIT`

// readAhead is more than any shell reads beyond the command that it runs.
const readAhead = 64 << 10

// write prints the script, followed by the executable in gzip and Base64. The script reads the executable from its own
// standard input, because some shells would read a here-document byte by byte, or copy it to a temporary file. Empty lines
// between the two fill the shell's buffer, and the decoder skips those that remain.
func (in invitation) write(w io.Writer, key string) error {
	if _, err := io.WriteString(w, in.script(key)); err != nil || in.executable == nil {
		return err
	}

	if _, err := io.WriteString(w, strings.Repeat("\n", readAhead)); err != nil {
		return err
	}

	var packed bytes.Buffer
	z, _ := gzip.NewWriterLevel(&packed, gzip.BestSpeed) // The level is valid, and a buffer accepts all writes.
	z.Write(in.executable)
	z.Close()

	const bytesPerLine = 57 // 76 characters, as base64 prints

	out := bufio.NewWriter(w)
	for line := range slices.Chunk(packed.Bytes(), bytesPerLine) {
		out.WriteString(base64.StdEncoding.EncodeToString(line) + "\n")
	}

	return out.Flush()
}

// script returns a shell script that joins the host on which it runs to the cluster. The key appears neither in the
// shell history nor in the process list.
func (in invitation) script(key string) string {
	// A host with the same machine can run the same plugin, even a 32-bit one on a 64-bit kernel.
	own := machine()
	if in.executable != nil && in.Architecture != bundle.OwnArchitecture() {
		own = ""
	}

	var b strings.Builder
	for _, v := range [][2]string{
		{"plugin", in.Plugin}, {"file", in.KeyFile}, {"key", key}, {"machine", own},
		{"cluster", string(in.Cluster)}, {"inviter", in.Inviter.String()},
		{"architecture", in.Architecture}, {"checksum", fmt.Sprintf("%x", sha256.Sum256(in.executable))}, {"version", in.version},
		{"reference", in.Reference}, {"amd64", in.variant("")}, {"arm64", in.variant("-arm64")}, {"armv7", in.variant("-armv7")},
	} {
		fmt.Fprintf(&b, "%s=%s\n", v[0], quote(v[1]))
	}
	fmt.Fprintf(&b, "replace=%t\nset --", in.replacesKey)
	for _, s := range in.Settings {
		b.WriteString(" " + quote(s))
	}
	return onTruncation + "\n{\n" + b.String() + "\n" + joinScript + "}\n"
}

// variant returns the reference of the same release with the tag suffix of another architecture. It returns "" if the
// reference has a digest, which identifies the plugin of only one architecture.
func (in invitation) variant(suffix string) string {
	if strings.Contains(in.Reference, "@") {
		return ""
	}

	release := strings.TrimSuffix(in.Reference, "-arm64")
	release = strings.TrimSuffix(release, "-armv7")

	return release + suffix
}

// machine returns this host's CPU architecture, as printed by uname -m.
func machine() string {
	var u unix.Utsname
	_ = unix.Uname(&u)
	return unix.ByteSliceToString(u.Machine[:])
}
