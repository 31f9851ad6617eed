package scripts

import (
	"fmt"
	"go/build"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"go.yaml.in/yaml/v4"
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

// TestEveryTierRuns also covers the parameters that repeat tests with other settings.
func TestEveryTierRuns(t *testing.T) {
	words := strings.Fields(strings.Join(workflowTiers(t), " "))
	parameters := strings.Fields("RACE=1 ENGINE=moby FAST=off KERNEL=trixie KERNEL=sid KERNEL=bullseye KERNEL=arm64 KERNEL=armv7")

	for _, word := range append(table(t, "tiers"), parameters...) {
		if !slices.Contains(words, word) {
			t.Errorf("no workflow runs %s", word)
		}
	}
}

// TestWeeklyRunsEachTestOnce checks that the weekly workflow runs every test, and never twice on the same engine, kernel
// and data path.
func TestWeeklyRunsEachTestOnce(t *testing.T) {
	type run struct {
		test     declaredTest
		platform string
	}

	jobOf := map[run]string{}
	hasRun := map[declaredTest]bool{}
	platformOfJob := regexp.MustCompile(`(ENGINE|FAST)=\w+`)

	for _, job := range jobsOf(t, "scheduled.yml") {
		for _, command := range dryRun(t, job) {
			for _, test := range declaredTests(t) {
				if !test.isSelectedBy(command) {
					continue
				}

				r := run{test, platformOfJob.FindString(job) + command.platform}
				if other, ok := jobOf[r]; ok {
					t.Errorf("%s in %s runs in %q and again in %q", test.name, test.file, other, job)
				}

				jobOf[r] = job
				hasRun[test] = true
			}
		}
	}

	for _, test := range declaredTests(t) {
		if !hasRun[test] && !strings.HasPrefix(read(t, "../"+test.file), "//go:build race\n") {
			t.Errorf("the weekly workflow omits %s in %s", test.name, test.file)
		}
	}
}

// TestTableListsEveryTest guards e2e/tests.txt, because a test without a row would never run, and a name without a test
// would be ignored.
func TestTableListsEveryTest(t *testing.T) {
	row := regexp.MustCompile(`^(Test\w+) +(host|core|[1-4]) +\d+( +(alone|engine|fast|soak|twins|upgrade))*$`)

	var listed []string
	for line := range strings.Lines(read(t, "../e2e/tests.txt")) {
		line, _, _ = strings.Cut(line, "#")
		if line = strings.TrimSpace(line); line == "" {
			continue
		}

		found := row.FindStringSubmatch(line)
		if found == nil {
			t.Fatalf("e2e/tests.txt has the invalid row %q", line)
		}

		listed = append(listed, found[1])
	}

	slices.Sort(listed)
	if diff := cmp.Diff(endToEndTests(t), listed); diff != "" {
		t.Errorf("e2e/tests.txt lacks tests (-), or has rows without a test (+):\n%s", diff)
	}
}

// endToEndTests returns the sorted names of the tests that need only the build tag e2e.
func endToEndTests(t *testing.T) (names []string) {
	for _, test := range declaredTests(t) {
		if strings.HasPrefix(read(t, "../"+test.file), "//go:build e2e\n") {
			names = append(names, test.name)
		}
	}

	slices.Sort(names)
	return names
}

// TestRotationCoversEveryTest checks that any four successive runs of CI include each end-to-end test.
func TestRotationCoversEveryTest(t *testing.T) {
	selected := selectedNames(t, "host", rotation(7), rotation(8), rotation(9), rotation(10))

	for _, name := range endToEndTests(t) {
		if !selected[name] {
			t.Errorf("four runs of CI omit %s", name)
		}
	}
}

// rotation returns the end-to-end job of one run of CI, without the tests of recent commits.
func rotation(run int) string { return fmt.Sprintf("e2e ROTATION=%d ISTHMUS_BASE=HEAD", run) }

// TestPublishingNeedsRepeatableTiers checks that a release waits for the tiers of each commit with all end-to-end tests
// and for the tier release, and for nothing else: a random or emulated tier must not block a security fix.
func TestPublishingNeedsRepeatableTiers(t *testing.T) {
	if needs := readWorkflow(t, "release.yml")["release"].Needs; !slices.Equal(needs, []string{"tiers"}) {
		t.Errorf("the job release waits for %v", needs)
	}

	var want []string
	for _, job := range jobsOf(t, "test.yml") {
		withoutRotation, _, _ := strings.Cut(job, " ROTATION=")
		want = append(want, withoutRotation)
	}
	want = append(want, "release PART=1/2", "release PART=2/2")

	if got := jobsOf(t, "release.yml"); !slices.Equal(got, want) {
		t.Errorf("a release runs the tiers %v, want %v", got, want)
	}
}

// TestCommitsRunTiersOfCI checks that test.yml and .ci/run select the same tests.
func TestCommitsRunTiersOfCI(t *testing.T) {
	if !strings.Contains(read(t, "../.ci/run"), "make test ALSO='lint e2e' RACE=1 ROTATION=") {
		t.Fatal(".ci/run has changed; update this test")
	}

	onGitHub := selectedNames(t, jobsOf(t, "test.yml")...)
	if !maps.Equal(onGitHub, selectedNames(t, "unit RACE=1", "host", rotation(1))) {
		t.Error("test.yml runs other tests than .ci/run")
	}
}

// TestRaceRunsEveryUnitTest checks that RACE=1 omits from the plain run only what the race detector runs in the same way.
func TestRaceRunsEveryUnitTest(t *testing.T) {
	alone := dryRun(t, "unit")

	var plain, race []testCommand
	for _, command := range dryRun(t, "unit RACE=1") {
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
			t.Errorf("RACE=1 does not run %s in %s in full", test.name, test.file)
		}
	}

	if omitted == 0 {
		t.Error("RACE=1 runs all tests twice")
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

	inCI := selectedNames(t, "unit", "host", rotation(1))
	inNextRun := selectedNames(t, "unit", "host", rotation(2))
	maps.DeleteFunc(inCI, func(name string, _ bool) bool { return !inNextRun[name] })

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

// jobsOf returns the arguments of scripts/test for each job of a workflow, as in its first run.
func jobsOf(t *testing.T, file string) (jobs []string) {
	for _, job := range readWorkflow(t, file)["tiers"].Strategy.Matrix.Tier {
		jobs = append(jobs, strings.Replace(job, "${{ github.run_number }}", "1 ISTHMUS_BASE=HEAD", 1))
	}
	return jobs
}

// workflowTiers returns the jobs for each commit and the weekly jobs.
func workflowTiers(t *testing.T) []string {
	return slices.Concat(jobsOf(t, "test.yml"), jobsOf(t, "scheduled.yml"))
}

// A testCommand is the selection of one call of go test, of the scheduler, or of lab machine test.
type testCommand struct {
	tags     []string
	packages []string
	pattern  *regexp.Regexp
	platform string // the options that select an emulated machine or architecture
}

// dryRuns caches the results of dryRun, because each call searches the repository.
var dryRuns = map[string][]testCommand{}

// dryRun returns the commands that scripts/test runs for the given arguments.
func dryRun(t *testing.T, job string) []testCommand {
	commands, isCached := dryRuns[job]
	if isCached {
		return commands
	}

	out, err := runScript(t, "..", "--dry-run "+job)
	if err != nil {
		t.Fatalf("scripts/test --dry-run %s: %v: %s", job, err, out)
	}

	for line := range strings.Lines(out) {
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
			case slices.Contains([]string{"--release", "--kernel", "--arch", "-exec"}, word):
				command.platform += " " + word + " " + words[i+1]
			case strings.HasPrefix(word, "./"):
				command.packages = append(command.packages, word)
			}
		}

		if command.packages != nil {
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

// allTests caches the result of declaredTests, which reads every test file.
var allTests []declaredTest

func declaredTests(t *testing.T) (tests []declaredTest) {
	if allTests != nil {
		return allTests
	}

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

	allTests = tests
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
