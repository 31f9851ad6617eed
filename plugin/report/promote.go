package report

// PromoteRequest requests that a local container becomes the original of a stateful service.
type PromoteRequest struct {
	Container string `json:"container"` // a name or an ID
}

// PromoteResult is the response to a PromoteRequest.
type PromoteResult struct {
	Container string   `json:"container"`
	Names     []string `json:"names"`
	// Unreachable contains the hosts that learn of the promotion only when they return.
	Unreachable []string `json:"unreachable,omitempty"`
}
