//go:build e2e && engines

package e2e

import "testing"

// TestEnginesUpdate repeats TestUpdate on engine 29.
func TestEnginesUpdate(t *testing.T) { testUpdate(t, "moby") }
