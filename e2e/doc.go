// Package e2e tests isthmus end to end. The tests run real Docker engines on several lab hosts, install the managed
// plugin from a registry, send real traffic and inject faults. They need root and the build tag e2e; see scripts/test.
// The file tests.txt lists when each test runs.
package e2e
