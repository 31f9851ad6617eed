package driver

import (
	"context"
	"errors"
	"maps"
	"testing"

	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/policy"
)

func TestConfiguredLists(t *testing.T) {
	got := configuredLists(engine.View{Containers: map[string]engine.Container{
		"db": {Options: map[string]map[string]string{
			"back":  {"allow_from": "Web:5432, backup"},
			"front": {"com.docker.network.endpoint.ifname": "lan"},
		}},
		"invalid": {Options: map[string]map[string]string{"back": {"allow_from": "5432", "allow_to": ""}}},
	}})

	want := map[string]policy.Lists{
		"db back":      {From: "web:5432 backup"},
		"invalid back": {From: policy.None, To: policy.None},
	}
	if !maps.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

// countingEngine counts the lists of its containers.
type countingEngine struct {
	absent
	attachments []container.Attachment
	err         error
	lists       int
}

func (e *countingEngine) Attachments(context.Context) ([]container.Attachment, error) {
	e.lists++
	return e.attachments, e.err
}

func TestSavedListsFollowView(t *testing.T) {
	created := []container.Attachment{{Container: "db", Name: "db", Network: "app", NetworkName: "app", IsCompose: true, IsNew: true}}

	withLists := viewOf(created)
	db := withLists.Containers["db"]
	db.Options = map[string]map[string]string{"app": {"allow_from": "none"}}
	withLists.Containers["db"] = db

	docker := &countingEngine{}
	l := &savedLists{store: startHost(t).store, containers: docker, onChange: func() {}}

	for _, step := range []struct {
		what         string
		view         engine.View
		listed       []container.Attachment
		err          error
		lists, saved int
	}{
		{"a container has no lists", viewOf(created), created, nil, 0, 0},
		{"the engine fails", withLists, nil, errors.New("timeout"), 1, 0},
		{"Compose has created a container", withLists, created, nil, 1, 1},
		{"nothing has changed", withLists, created, nil, 0, 1},
		{"the view is outdated", viewOf(nil), created, nil, 1, 1},
		{"the container is removed", viewOf(nil), nil, nil, 1, 0},
	} {
		*docker = countingEngine{attachments: step.listed, err: step.err}

		err := l.follow(t.Context(), step.view)
		if saved := len(l.store.Intent().Saved); err != step.err || docker.lists != step.lists || saved != step.saved {
			t.Errorf("%s: %d requests, %d saved lists, error %v", step.what, docker.lists, saved, err)
		}
	}
}
