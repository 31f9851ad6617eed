package metrics

import (
	"net/http"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promhttp"
)

// Plugin holds the metrics of the plugin process and of the host that it serves.
type Plugin struct {
	registry *prometheus.Registry
	calls    *prometheus.HistogramVec
	errors   *prometheus.CounterVec
}

// New returns the metrics of a plugin. host is called for each scrape, and methods lists the driver methods that Docker
// calls.
func New(host func() Snapshot, methods []string) *Plugin {
	p := &Plugin{
		registry: prometheus.NewRegistry(),
		calls: prometheus.NewHistogramVec(prometheus.HistogramOpts{
			Name: "isthmus_docker_call_duration_seconds", Help: "Time that Docker waited for the plugin, by driver method.",
			Buckets: []float64{.001, .005, .02, .1, .5, 2, 10}, // the last bucket equals the call timeout
		}, []string{"method"}),
		errors: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "isthmus_docker_call_errors_total", Help: "Number of calls from Docker that returned an error.",
		}, []string{"method"}),
	}
	for _, m := range methods {
		p.errors.WithLabelValues(m) // start at 0, so that rate() sees the first error
	}
	p.registry.MustRegister(hostCollector(host), p.calls, p.errors, collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	return p
}

// ObserveCall records the duration and result of a call from Docker.
func (p *Plugin) ObserveCall(method string, took time.Duration, err error) {
	p.calls.WithLabelValues(method).Observe(took.Seconds())
	if err != nil {
		p.errors.WithLabelValues(method).Inc()
	}
}

// Handler returns the HTTP handler for scrapes. Concurrent scrapes share one result.
func (p *Plugin) Handler() http.Handler {
	return promhttp.HandlerFor(p.registry, promhttp.HandlerOpts{ErrorHandling: promhttp.ContinueOnError, CoalesceGather: true})
}
