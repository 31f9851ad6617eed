package doctor

import (
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/plugin/report"
)

func TestCountLists(t *testing.T) {
	const db = "services: {db: {networks: {app: {driver_opts: {allow_from: web, allow_to: none}}}}}"

	dir := t.TempDir()
	for name, text := range map[string]string{
		"db":       db,
		"windows":  "\ufeff# comment\r\n" + db + "\r\n",
		"plain":    "# allow_from\nservices: {db: {networks: [app]}}\nnetworks: {app: {driver_opts: {allow_from: none}}}",
		"web":      strings.Replace(db, "db", "web", 1),
		"anchors":  "x-a: &a {allow_to: none}\nx-b: &b {networks: {one: {driver_opts: *a}, two: {driver_opts: {<<: *a}}}}\nservices: {db: {<<: *b}}",
		"extends":  "services: {db: {extends: base}, base: {extends: {file: web, service: web}}}",
		"include":  "include: [web, {path: [plain, db]}]",
		"reset":    "services: {db: {networks: {app: {driver_opts: {allow_to: !reset null}}}}}",
		"override": "services: {db: {networks: !override {app: {driver_opts: {allow_to: any}}}}}",
		"cycle":    "include: [cycle, cycle]",
		"second":   "services: {web: {}}\n---\n" + db,
		"undone":   db + "\n---\nservices: {db: {networks: !reset null}}",
		"scoped":   "services: {db: {extends: web}, web: {}}\n---\n" + strings.Replace(db, "db", "web", 1),
		"merged":   "a: &a {driver_opts: {allow_to: none}}\nb: &b {driver_opts: {}}\nservices: {db: {networks: {one: {<<: [*a, *b]}, two: {<<: *a, driver_opts: {}}}}}",
		"itself":   "services: {db: {extends: db}}",
		"twice":    "services: {}\nservices: {}",
		"invalid":  "services: [",
	} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}

	const unreadable = -1
	for names, want := range map[string]int{
		"db": 2, "windows": 2, "plain": 0, "web": 0, "anchors": 2, "extends": 2, "include": 2, "db db plain": 2, "db reset": 1, "db override": 1,
		"second": 2, "undone": 0, "scoped": 0, "merged": 1, "itself": unreadable, "twice": unreadable,
		"cycle": unreadable, "invalid": unreadable, "missing": unreadable, ".": unreadable,
	} {
		var files []string
		for name := range strings.FieldsSeq(names) {
			files = append(files, filepath.Join(dir, name))
		}

		if got, err := countLists(files, "db"); got != max(want, 0) || (err != nil) != (want == unreadable) {
			t.Errorf("%s: got %d, %v; want %d", names, got, err, want)
		}
	}
}

func TestComposeMemory(t *testing.T) {
	numbered := func(format string, count int) string {
		var b strings.Builder
		for i := range count {
			fmt.Fprintf(&b, format, i, i+1)
		}

		return b.String()
	}

	options := "o: &o {driver_opts: {" + numbered("allow_%d: %d, ", 2000) + "}}\n"

	for name, text := range map[string]string{
		"duplicate keys":  strings.Repeat("a: 1\n", 8000),
		"nested merges":   "a0: &a0 {}\n" + numbered("a%[2]d: &a%[2]d {<<: [*a%[1]d, *a%[1]d]}\n", 100) + "services: *a100",
		"recursive merge": "services: &a {<<: *a}",
		"many aliases":    options + "services: {db: {networks: {" + numbered("n%d_%d: *o, ", 2000) + "}}}",
		"long key":        options + "services: {db: {networks: {? " + strings.Repeat("n", 200000) + ": *o}}}",
		"many includes":   "include: [" + strings.Repeat("file, ", 20000) + "]",
	} {
		file := filepath.Join(t.TempDir(), "file")
		if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}

		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		_, err := countLists([]string{file}, "db")
		runtime.ReadMemStats(&after)

		if allocated := (after.TotalAlloc - before.TotalAlloc) >> 20; allocated > 100 {
			t.Errorf("%s: allocated %d MiB, with the error %v", name, allocated, err)
		}
	}
}

func TestDropsOptions(t *testing.T) {
	for version, want := range map[string]bool{"2.26.1": true, "2.26.1-4": true, "v2.27.0": true, "2.27.1": false, "2.40.0": false, "5.0.0": false, "1.29.2": false, "": false} {
		if dropsOptions(version) != want {
			t.Errorf("%q: want %t", version, want)
		}
	}
}

func TestAdviceForMissingList(t *testing.T) {
	for version, want := range map[string]string{"1.29.2": "install Compose", "2.26.1": "install Compose", "2.40.0": "not applied yet"} {
		service := ComposeService{ComposeContainer: engine.ComposeContainer{Service: "db", Version: version}, Lists: 1}

		got := composePolicies(Facts{Status: &report.Status{}, Compose: []ComposeService{service}})
		if len(got) != 1 || !strings.Contains(got[0].Remedy, want) || !strings.Contains(got[0].Remedy, "--no-deps db`") {
			t.Errorf("%s: got %+v", version, got)
		}
	}
}
