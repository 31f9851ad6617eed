package main

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"
)

// watchRoutes prints "ok" or a fault for each list of containers. Like Traefik, it ignores a list that fails to arrive.
func watchRoutes(ctx context.Context, want []string) error {
	fmt.Println("ready")

	client := &http.Client{Timeout: 10 * time.Minute}

	for ; ctx.Err() == nil; time.Sleep(time.Second) { // A shorter pause would delay each shutdown of the plugin.
		res, err := client.Get("http://127.0.0.12:7954/containers/json")
		if err != nil {
			continue
		}

		var containers []struct {
			Names  []string
			Labels map[string]string
		}

		err = json.NewDecoder(res.Body).Decode(&containers)
		res.Body.Close()

		var labeled []string
		for _, c := range containers {
			if len(c.Labels) > 0 {
				labeled = append(labeled, strings.TrimPrefix(c.Names[0], "/"))
			}
		}

		switch {
		case err != nil && res.StatusCode == http.StatusOK: // The plugin was killed during its answer.
		case slices.ContainsFunc(want, func(name string) bool { return !slices.Contains(labeled, name) }):
			fmt.Println("fault: the list has", labeled, "and the status", res.Status)
		default:
			fmt.Println("ok")
		}
	}

	return nil
}
