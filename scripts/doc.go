// Package scripts holds the tests of the shell scripts in this directory. The test that
// installs real packages is TestInstallScript in e2e, because it needs a disposable host.
package scripts
