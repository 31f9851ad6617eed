package main

import (
	_ "embed"
	"fmt"
	"regexp"
	"runtime/debug"
	"strings"
	"time"
)

// version is set by scripts/build, from the output of scripts/version. Builds with go build or go install derive the
// same text from the two files below and from Go's build information.
var version string

// releaseFile contains the version of the latest release that the source includes.
//
//go:embed VERSION
var releaseFile string

// commitFile contains the commit, its Unix time and its description in a source archive, and a placeholder elsewhere.
//
//go:embed COMMIT
var commitFile string

var (
	archivedCommit = regexp.MustCompile(`^([0-9a-f]{8})[0-9a-f]* (\d+) ?(\S*)`)
	pseudoVersion  = regexp.MustCompile(`[-.](\d{14})-([0-9a-f]{8})[0-9a-f]{4}(\+dirty)?$`)
)

func ownVersion() string {
	if version != "" {
		return version
	}

	module := ""
	if build, ok := debug.ReadBuildInfo(); ok {
		module = build.Main.Version
	}

	return versionOf(strings.TrimSpace(releaseFile), commitFile, module)
}

// versionOf returns the release for a tagged commit, and adds the Unix time and the hash of any other commit. module is the
// version of the main module in Go's build information.
func versionOf(release, commit, module string) string {
	// An archive takes precedence, because it may have been unpacked in an unrelated Git repository.
	if found := archivedCommit.FindStringSubmatch(commit); found != nil {
		hash, seconds, tag := found[1], found[2], found[3]
		if tag == "v"+release {
			return release
		}

		return release + "+" + seconds + ".g" + hash
	}

	if found := pseudoVersion.FindStringSubmatch(module); found != nil {
		date, hash, dirty := found[1], found[2], found[3]
		committed, _ := time.Parse("20060102150405", date) // Go has validated the version.

		return fmt.Sprintf("%s+%d.g%s%s", release, committed.Unix(), hash, strings.Replace(dirty, "+", ".", 1))
	}

	if tag, isTagged := strings.CutPrefix(module, "v"); isTagged {
		return tag
	}

	return release + "+unknown"
}
