package metrics

import (
	"regexp"
	"testing"

	"github.com/isthmus-net/isthmus/internal/released"
)

// TestReleasedMetrics guards the names, types and labels of the metrics, on which dashboards and alerts depend.
func TestReleasedMetrics(t *testing.T) {
	text := scrape(t, New(busy, []string{"NetworkDriver.Join"}))

	var entries []string
	for _, declaration := range regexp.MustCompile(`# TYPE (isthmus_.*)`).FindAllStringSubmatch(text, -1) {
		entries = append(entries, declaration[1])
	}

	labels := regexp.MustCompile(`(\w+)="`)
	for _, sample := range regexp.MustCompile(`(?m)^(isthmus_\w+)\{.*`).FindAllStringSubmatch(text, -1) {
		for _, label := range labels.FindAllStringSubmatch(sample[0], -1) {
			entries = append(entries, sample[1]+" label "+label[1])
		}
	}

	released.Check(t, "testdata/metrics.released", entries, *update)
}
