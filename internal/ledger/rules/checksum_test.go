package rules_test

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
	"github.com/isthmus-net/isthmus/internal/released"
)

const checksumFile = "testdata/checksums.released"

// TestReleasedChecksums replays the fixed logs, and compares the checksum after each command with the checksum that the
// release in the log's name has computed. After a difference, followers of another release fetch the whole state again.
func TestReleasedChecksums(t *testing.T) {
	var entries []string

	for name, replay := range fixedLogs {
		count := 0

		l := newLog(t, "a", "b", "c")
		l.applied = func(result cluster.Result) {
			count++

			entry := fmt.Sprintf("%s %03d %016x", name, count, rules.Sum(l.r))
			if result.Refused != nil {
				entry += " " + result.Refused.Text
			}
			entries = append(entries, entry)
		}

		replay(l)
	}

	released.Check(t, checksumFile, entries, *update)
}

// TestFixedLogsAreComplete checks that each refusal that the state can store occurs in a fixed log.
func TestFixedLogsAreComplete(t *testing.T) {
	// These functions run before draft.dispatch, or serve commands without a session.
	notStored := regexp.MustCompile(`^([vV]alid.*|run|admit|bootstrap|hello|nameTaken|otherGen|Forgotten|confirm|rebuild|checkRebuilt)$`)

	// The first refusal needs 16 million networks, and Validate precedes the second.
	unreachable := regexp.MustCompile(`^(no free VNI is left|the command is empty)`)

	recorded, err := os.ReadFile(checksumFile)
	if err != nil {
		t.Fatal(err)
	}

	verb := regexp.MustCompile(`%[a-z]`)
	for function, formats := range refusalFormats(t) {
		if notStored.MatchString(function) {
			continue
		}

		for _, format := range slices.DeleteFunc(formats, unreachable.MatchString) {
			pattern := verb.ReplaceAllString(regexp.QuoteMeta(format), ".*")
			if !regexp.MustCompile(pattern).Match(recorded) {
				t.Errorf("no fixed log has this refusal of %s: %s", function, format)
			}
		}
	}
}

// refusalFormats returns the format strings of the refusals in the source code, by function.
func refusalFormats(t *testing.T) map[string][]string {
	formats := map[string][]string{}

	names, _ := filepath.Glob("*.go")
	for _, name := range names {
		if strings.HasSuffix(name, "_test.go") {
			continue
		}

		file, err := parser.ParseFile(token.NewFileSet(), name, nil, 0)
		if err != nil {
			t.Fatal(err)
		}

		var function string
		for node := range ast.Preorder(file) {
			if declaration, ok := node.(*ast.FuncDecl); ok {
				function = declaration.Name.Name
			}

			call, ok := node.(*ast.CallExpr)
			if !ok || !slices.Contains([]string{"refused", "cluster.Refuse"}, types.ExprString(call.Fun)) {
				continue
			}
			if format, err := strconv.Unquote(types.ExprString(call.Args[1])); err == nil {
				formats[function] = append(formats[function], format)
			}
		}
	}

	if len(formats) == 0 {
		t.Fatal("found no refusals in the source code")
	}
	return formats
}
