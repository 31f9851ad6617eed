package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestQuantile(t *testing.T) {
	for _, c := range []struct {
		name   string
		values []float64
		part   float64
		want   float64
	}{
		{"one value", []float64{7}, 0.25, 7},
		{"median of an odd number", []float64{9, 1, 5}, 0.5, 5},
		{"median of an even number", []float64{4, 1, 3, 2}, 0.5, 2.5},
		{"quarter between two", []float64{10, 20, 30, 40}, 0.25, 17.5},
		{"least", []float64{3, 2}, 0, 2},
		{"most", []float64{3, 2}, 1, 3},
	} {
		if got := quantile(c.values, c.part); got != c.want {
			t.Errorf("%s: %g of %v is %g, not %g", c.name, c.part, c.values, got, c.want)
		}
	}
	values := []float64{3, 1, 2}
	if quantile(values, 0.5); values[0] != 3 {
		t.Errorf("quantile sorts what it was given: %v", values)
	}
}

// A round in which both paths were slow must not affect the ratio.
func TestRatiosAreOfRounds(t *testing.T) {
	if got := spread(ratios([]float64{50, 10, 110}, []float64{100, 20, 100}), "%.2f"); got != "0.50 (0.50–0.80)" {
		t.Errorf("ratio is %s", got)
	}
}

func TestTable(t *testing.T) {
	baseline, ours := &path{name: "host-to-host"}, &path{name: "isthmus routed"}
	for m := range measures {
		baseline.figures[m] = []float64{100, 200, 300}
		ours.figures[m] = []float64{110, 190, 300}
	}
	got := table(baseline, []ratio{{ours.name, ours, baseline}}, 8)
	want, err := os.ReadFile("testdata/table.md")
	if err != nil {
		t.Fatal(err)
	}
	if got != string(want) {
		t.Errorf("the table is\n%s\nnot\n%s", got, want)
	}
}

func TestWrite(t *testing.T) {
	page := filepath.Join(t.TempDir(), "page.md")
	if err := os.WriteFile(page, []byte("before\n"+beginMark+"old\n"+endMark+"after\n"), 0o644); err != nil {
		t.Fatal(err)
	}
	const text = "new, and longer than what was there\n"
	if err := write(page, text, "chart"); err != nil {
		t.Fatal(err)
	}
	got, err := os.ReadFile(page)
	if want := "before\n" + beginMark + text + endMark + "after\n"; err != nil || string(got) != want {
		t.Errorf("the page is %q, not %q: %v", got, want, err)
	}
	if got, err := os.ReadFile(strings.TrimSuffix(page, "md") + "svg"); err != nil || string(got) != "chart" {
		t.Errorf("the chart is %q: %v", got, err)
	}
}
