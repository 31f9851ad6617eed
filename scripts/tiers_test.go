package scripts

import (
	"go/build"
	"io/fs"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"
)

// TestEveryTestRuns checks that each test of the repository is selected by a tier that a workflow runs.
func TestEveryTestRuns(t *testing.T) {
	var commands []testCommand
	for _, job := range workflowTiers(t) {
		commands = append(commands, dryRun(t, job)...)
	}

	for _, test := range declaredTests(t) {
		if !slices.ContainsFunc(commands, test.isSelectedBy) {
			t.Errorf("%s in %s belongs to no tier that a workflow runs; add it to a tier in scripts/test", test.name, test.file)
		}
	}
}

// TestEveryTierRuns also covers the tiers that repeat tests with other settings.
func TestEveryTierRuns(t *testing.T) {
	jobs := strings.Fields(strings.Join(workflowTiers(t), " "))

	for _, tier := range table(t, "tiers") {
		if !slices.Contains(jobs, tier) {
			t.Errorf("no workflow runs the tier %s", tier)
		}
	}
}

// TestCoreTestsExist guards the list that CI runs: go test ignores a name that matches no test.
func TestCoreTestsExist(t *testing.T) {
	selected := selectedNames(t, "core")

	for _, name := range table(t, "core") {
		if !selected[name] {
			t.Errorf("the tier core lists %s, which is not an end-to-end test", name)
		}
	}
}

// TestPublishingNeedsRepeatableTiers checks that a release waits for the tiers of each commit, release and upgrade, and
// for nothing else: a random or emulated tier must not block a security fix.
func TestPublishingNeedsRepeatableTiers(t *testing.T) {
	jobs := readWorkflow(t, "release.yml")
	if needs := jobs["release"].Needs; !slices.Equal(needs, []string{"tiers"}) {
		t.Errorf("the job release waits for %v", needs)
	}

	want := append(readWorkflow(t, "test.yml")["tiers"].Strategy.Matrix.Tier, "release", "upgrade")
	if got := jobs["tiers"].Strategy.Matrix.Tier; !slices.Equal(got, want) {
		t.Errorf("a release runs the tiers %v, want %v", got, want)
	}
}

// TestCommitsRunTiersOfCI checks that test.yml and .ci/run select the same tests.
func TestCommitsRunTiersOfCI(t *testing.T) {
	onGitHub := selectedNames(t, readWorkflow(t, "test.yml")["tiers"].Strategy.Matrix.Tier...)

	if !maps.Equal(onGitHub, selectedNames(t, "default", "core")) {
		t.Error("test.yml runs other tests than make test and the tier core")
	}
}

// TestDefaultRunsEveryUnitTest checks that make test omits from the tier unit only what the tier race runs in the same way.
func TestDefaultRunsEveryUnitTest(t *testing.T) {
	alone := dryRun(t, "unit")

	var plain, race []testCommand
	for _, command := range dryRun(t, "default") {
		if slices.Contains(command.tags, "race") {
			race = append(race, command)
		} else {
			plain = append(plain, command)
		}
	}

	omitted := 0
	for _, test := range declaredTests(t) {
		if !slices.ContainsFunc(alone, test.isSelectedBy) || slices.ContainsFunc(plain, test.isSelectedBy) {
			continue
		}
		omitted++

		pkg, err := build.ImportDir("../"+filepath.Dir(test.file), 0)
		if err != nil {
			t.Fatal(err)
		}

		dependsOnDetector := slices.Contains(slices.Concat(pkg.TestImports, pkg.XTestImports), "github.com/isthmus-net/isthmus/internal/race")
		if dependsOnDetector || !slices.ContainsFunc(race, test.isSelectedBy) {
			t.Errorf("make test does not run %s in %s in full", test.name, test.file)
		}
	}

	if omitted == 0 {
		t.Error("make test runs the tests of the tier race twice")
	}
}

// TestGuaranteesHaveTests checks that CONTRIBUTING.md has one row for each guarantee in the README, and that the tests
// in the row run where the row says.
func TestGuaranteesHaveTests(t *testing.T) {
	guarantees := strings.Count(section(t, "README.md", "## Guarantees"), "\n- ")

	table := section(t, "CONTRIBUTING.md", "### Tests of the guarantees")
	rows := regexp.MustCompile(`(?m)^\| (.*) \| (.*Test.*) \| (.*) \|$`).FindAllStringSubmatch(table, -1)
	if len(rows) != guarantees {
		t.Errorf("the README has %d guarantees, but CONTRIBUTING.md names tests for %d", guarantees, len(rows))
	}

	inCI := selectedNames(t, "default", "core")
	scheduled := selectedNames(t, workflowTiers(t)...)

	testName := regexp.MustCompile(`Test\w+`)
	for _, row := range rows {
		for column, runs := range []map[string]bool{inCI, scheduled} {
			for _, name := range testName.FindAllString(row[2+column], -1) {
				if !runs[name] {
					t.Errorf("%s: %s does not exist, or is in the wrong column", row[1], name)
				}
			}
		}
	}
}

// section returns the text between a heading and the next heading.
func section(t *testing.T, file, heading string) string {
	_, text, found := strings.Cut(read(t, "../"+file), "\n"+heading+"\n")
	if !found {
		t.Fatalf("%s has no heading %q", file, heading)
	}

	text, _, _ = strings.Cut(text, "\n#")
	return text
}

// table returns the first column of a table in scripts/test.
func table(t *testing.T, name string) []string {
	_, rows, found := strings.Cut(read(t, "test"), "\n"+name+"='")
	if !found {
		t.Fatalf("scripts/test has no table named %s", name)
	}

	rows, _, _ = strings.Cut(rows, "'")
	return regexp.MustCompile(`(?m)^\w+`).FindAllString(rows, -1)
}

var testWorkflows = []string{"test.yml", "scheduled.yml"}

type workflowJob struct {
	Needs    []string
	Strategy struct{ Matrix struct{ Tier []string } }
}

func readWorkflow(t *testing.T, file string) map[string]workflowJob {
	var workflow struct{ Jobs map[string]workflowJob }
	if err := yaml.Unmarshal([]byte(read(t, "../.github/workflows/"+file)), &workflow); err != nil {
		t.Fatalf("%s: %v", file, err)
	}
	return workflow.Jobs
}

// workflowTiers returns the tiers that the workflows run, in the form "unit" or "core 2/4".
func workflowTiers(t *testing.T) (tiers []string) {
	for _, file := range testWorkflows {
		tiers = append(tiers, readWorkflow(t, file)["tiers"].Strategy.Matrix.Tier...)
	}
	return tiers
}

// A testCommand is the selection of one call of go test, or of lab machine test.
type testCommand struct {
	tags     []string
	packages []string
	pattern  *regexp.Regexp
}

// dryRuns caches the results of dryRun, because each call searches the repository.
var dryRuns = map[string][]testCommand{}

// dryRun returns the commands of a tier, except those that select only some subtests.
func dryRun(t *testing.T, job string) []testCommand {
	commands, isCached := dryRuns[job]
	if isCached {
		return commands
	}

	tier, part, _ := strings.Cut(job, " ")

	script := exec.CommandContext(t.Context(), "sh", "./test", "--dry-run", tier)
	script.Env = append(os.Environ(), "PART="+part)
	out, err := script.CombinedOutput()
	if err != nil {
		t.Fatalf("scripts/test --dry-run %s: %v: %s", job, err, out)
	}

	for line := range strings.Lines(string(out)) {
		command := testCommand{pattern: regexp.MustCompile("")}

		words := strings.Fields(line)
		for i, word := range words {
			switch {
			case word == "-tags", word == "--tags":
				command.tags = strings.Split(words[i+1], ",")
			case word == "-race":
				command.tags = append(command.tags, "race")
			case word == ".":
				command.packages = append(command.packages, "./.")
			case word == "-run", word == "--run":
				command.pattern = regexp.MustCompile(words[i+1])
			case strings.HasPrefix(word, "./"):
				command.packages = append(command.packages, word)
			}
		}

		if !strings.Contains(command.pattern.String(), "/") {
			commands = append(commands, command)
		}
	}

	dryRuns[job] = commands
	return commands
}

// selectedNames returns the names of the tests that the given tiers run.
func selectedNames(t *testing.T, jobs ...string) map[string]bool {
	var commands []testCommand
	for _, job := range jobs {
		commands = append(commands, dryRun(t, job)...)
	}

	names := map[string]bool{}
	for _, test := range declaredTests(t) {
		if slices.ContainsFunc(commands, test.isSelectedBy) {
			names[test.name] = true
		}
	}
	return names
}

// A declaredTest is a test function. Its file is relative to the root of the repository.
type declaredTest struct{ name, file string }

func declaredTests(t *testing.T) (tests []declaredTest) {
	declaration := regexp.MustCompile(`(?m)^func ((?:Test|Fuzz)\w*)\(\w+ \*testing\.[TF]\)`)

	err := fs.WalkDir(os.DirFS(".."), ".", func(file string, entry fs.DirEntry, err error) error {
		isIgnored := file == "build" || file == ".git"
		if isIgnored && entry.IsDir() { // In a Git worktree, .git is a file.
			return fs.SkipDir
		}
		if err != nil || !strings.HasSuffix(file, "_test.go") {
			return err
		}

		for _, found := range declaration.FindAllStringSubmatch(read(t, "../"+file), -1) {
			tests = append(tests, declaredTest{name: found[1], file: file})
		}
		return nil
	})
	if err != nil || len(tests) == 0 {
		t.Fatalf("found %d tests: %v", len(tests), err)
	}

	return tests
}

func (test declaredTest) isSelectedBy(command testCommand) bool {
	dir := filepath.Dir(test.file)

	hasPackage := slices.Contains(command.packages, "./...") || slices.Contains(command.packages, "./"+dir)
	if !hasPackage || !command.pattern.MatchString(test.name) {
		return false
	}

	compiler := build.Default
	compiler.BuildTags = command.tags
	isCompiled, err := compiler.MatchFile("../"+dir, filepath.Base(test.file))

	return err == nil && isCompiled
}
