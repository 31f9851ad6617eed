//go:build kernel

package metrics

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// TestPromtool validates the metrics, the alerts and the dashboard queries with promtool. Like all tools for tests with
// this build tag, promtool is installed from Debian. Compiling it would take minutes, and its module would add the
// clients of all cloud providers to go.mod.
func TestPromtool(t *testing.T) {
	for _, c := range []struct{ args, in string }{
		{"check metrics", scrape(t, New(busy, []string{"NetworkDriver.Join"}))},
		{"check rules --lint-fatal ../../examples/alerts.yml", ""},
		{"test rules testdata/alerts_test.yml", ""},
		{"check rules " + dashboardRules(t), ""},
	} {
		tool := exec.CommandContext(t.Context(), "promtool", strings.Fields(c.args)...)
		tool.Stdin = strings.NewReader(c.in)
		if out, err := tool.CombinedOutput(); err != nil {
			t.Errorf("promtool %s: %v\n%s", c.args, err, out)
		}
	}
}

// dashboardRules writes the dashboard queries to a file as recording rules, which promtool can check, and returns the
// path.
func dashboardRules(t *testing.T) string {
	t.Helper()
	b, err := os.ReadFile("../../examples/grafana.json")
	if err != nil {
		t.Fatal(err)
	}
	var dashboard struct {
		Panels []struct{ Targets []struct{ Expr string } }
	}
	if err := json.Unmarshal(b, &dashboard); err != nil {
		t.Fatal(err)
	}
	type rule struct {
		Record string `json:"record"`
		Expr   string `json:"expr"`
	}
	var rules []rule
	for _, p := range dashboard.Panels {
		for _, q := range p.Targets {
			rules = append(rules, rule{fmt.Sprintf("query:%d", len(rules)), strings.ReplaceAll(q.Expr, "$__rate_interval", "1m")})
		}
	}
	if len(rules) == 0 {
		t.Fatal("the dashboard asks for nothing")
	}
	file := filepath.Join(t.TempDir(), "rules.yml")
	b, _ = json.Marshal(map[string]any{"groups": []any{map[string]any{"name": "dashboard", "rules": rules}}}) // JSON is valid YAML
	if err := os.WriteFile(file, b, 0o600); err != nil {
		t.Fatal(err)
	}
	return file
}
