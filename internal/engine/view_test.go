package engine

import (
	"fmt"
	"maps"
	"testing"
	"testing/synctest"
	"time"
)

// put adds or replaces a container that mounts a local volume, without emitting events.
func (f *fake) put(id, volume string, isRunning bool) {
	endpoint := ""
	if isRunning {
		endpoint = id + " on app"
	}

	f.do(func() {
		f.running[id] = fmt.Sprintf(`{"Id": %q, "Name": "/%[1]s", "State": {"Running": %t}, "Mounts": [{"Name": %q, "Driver": "local"}],
			"NetworkSettings": {"Networks": {"app": {"NetworkID": "id of app", "EndpointID": %q}}}}`, id, isRunning, volume, endpoint)
	})
}

func (f *fake) remove(id string) {
	f.do(func() { delete(f.running, id) })
	f.emit([4]string{"container", "destroy", id})
}

// volumes waits until the view has exactly the given volumes.
func (b *fixture) volumes(isUsed map[string]bool) {
	b.Helper()
	b.await(fmt.Sprint("the volumes are ", isUsed), func() bool {
		got := b.list.View().Volumes
		return got != nil && maps.EqualFunc(got, isUsed, func(v Volume, want bool) bool { return v.IsUsed == want })
	})
}

func TestViewOfVolumes(t *testing.T) {
	bubble(t, func(f *fake) {
		f.objects = map[string]string{"/volumes": `{"Volumes": [{"Name": "data"}, {"Name": "old"}]}`}
		f.put("db", "data", false)
	}, func(b *fixture) {
		b.volumes(map[string]bool{"data": true, "old": false})

		b.engine.emit([4]string{"volume", "destroy", "old", "local"}, [4]string{"volume", "create", "new", "local"}, [4]string{"volume", "create", "remote", "nfs"})
		b.volumes(map[string]bool{"data": true, "new": false})

		b.engine.put("successor", "data", false)
		b.engine.emit([4]string{"container", "create", "successor"})
		b.engine.remove("db")
		for range 100 {
			time.Sleep(inspectDelay)
			if v := b.list.View().Volumes; !v["data"].IsUsed || v["new"].IsUsed {
				b.Fatalf("while the container is recreated, the volumes are %v", v)
			}
		}

		b.engine.remove("successor")
		b.volumes(map[string]bool{"data": false, "new": false})

		b.engine.do(func() { b.engine.objects["/volumes"] = `{"Volumes": null}` })
		b.engine.emit([4]string{"volume", "prune"})
		b.volumes(nil)

		b.engine.put("web", "unreported", true)
		b.engine.emit([4]string{"container", "start", "web"})
		b.names("web on app")
		if !b.list.View().Volumes["unreported"].IsUsed {
			b.Error("the volume of a running container is missing")
		}
	})
}

func TestSlowListsDelayNothingElse(t *testing.T) {
	bubble(t, func(f *fake) {
		f.objects = map[string]string{"/volumes": `{"Volumes": [{"Name": "old"}]}`}
		f.locked["/volumes"], f.locked["/networks"] = make(chan struct{}), make(chan struct{})
		f.set("c1", "web", "", "app")
	}, func(b *fixture) {
		b.names("web on app")
		if b.list.View().IsCurrent {
			b.Error("the view is current without the networks")
		}

		close(b.engine.locked["/networks"])
		b.await("the view is current", func() bool { return b.list.View().IsCurrent })

		b.engine.emit([4]string{"volume", "destroy", "old", "local"}, [4]string{"volume", "create", "new", "local"})
		synctest.Wait()
		if v := b.list.View().Volumes; v != nil {
			b.Errorf("before their list, the volumes are %v", v)
		}

		close(b.engine.locked["/volumes"])
		b.volumes(map[string]bool{"new": false})
	})
}

func TestViewOfNetworks(t *testing.T) {
	bubble(t, func(f *fake) { f.objects = map[string]string{} }, func(b *fixture) {
		b.await("the view is current", func() bool { return b.list.View().IsCurrent })
		listed := b.list.SubscribeNetworks()

		b.engine.do(func() { b.engine.objects["/networks"] = `[{"Id": "n1", "Name": "app"}]` })
		b.engine.emit([4]string{"network", "create", "n1"})
		<-listed
		if got := b.list.View().Networks["n1"].Name; got != "app" {
			b.Errorf("the new network is called %q", got)
		}

		b.off()
		b.await("the view is outdated", func() bool { return !b.list.View().IsCurrent })
		if len(b.list.View().Networks) != 1 {
			b.Error("the last known networks are lost")
		}

		b.engine.do(func() { clear(b.engine.objects) })
		b.on()
		b.await("the view is current again", func() bool { return b.list.View().IsCurrent })
		if got := b.list.View().Networks; len(got) != 0 {
			b.Errorf("a current view has the removed networks %v", got)
		}
	})
}

func TestViewOfContainers(t *testing.T) {
	bubble(t, func(*fake) {}, func(b *fixture) {
		b.names()

		b.engine.put("db", "data", false)
		b.engine.emit([4]string{"container", "create", "db"})
		time.Sleep(createDelay / 2)
		b.engine.put("db", "data", true)
		b.engine.emit([4]string{"container", "start", "db"})
		b.names("db on app")

		running := b.list.View()
		b.engine.put("db", "data", false)
		b.engine.emit([4]string{"network", "disconnect", "id of app", "db"}, [4]string{"container", "die", "db"})
		time.Sleep(time.Minute)

		if got := b.list.View().Containers["db"].Networks["app"]; got != (Connection{NetworkID: "id of app"}) {
			b.Errorf("the stopped container has %+v", got)
		}
		if running.Containers["db"].Networks["app"].EndpointID == "" {
			b.Error("an earlier view has changed")
		}

		b.engine.remove("db")
		b.await("the container is removed", func() bool { return len(b.list.View().Containers) == 0 })

		if lists, inspections := b.engine.lists, b.engine.inspections("db"); lists != 1 || inspections != 1 {
			b.Errorf("%d lists and %d inspections, want one of each", lists, inspections)
		}
	})
}

func TestViewOfComposeOptions(t *testing.T) {
	const stopped = `{"Config": {"Labels": {"com.docker.compose.config-hash": "1"}},
		"NetworkSettings": {"Networks": {"back": {"DriverOpts": {"allow_from": "none"}}}}}`

	bubble(t, func(f *fake) {
		f.running["db"], f.running["broken"] = stopped, stopped
		f.broken["broken"] = true
	}, func(b *fixture) {
		hasOptions := func(id string) func() bool {
			return func() bool { return b.list.View().Containers[id].Options["back"]["allow_from"] == "none" }
		}

		b.await("the listed container has options", hasOptions("db"))

		b.engine.do(func() { b.engine.running["new"] = stopped })
		b.engine.emit([4]string{"container", "create", "removed", "1"}, [4]string{"container", "create", "new", "1"})

		created := time.Now()
		b.await("the new container has options", hasOptions("new"))
		if late := time.Since(created); late > 2*inspectDelay {
			b.Errorf("the options took %s", late)
		}

		time.Sleep(2 * streamLifetime)
		if !hasOptions("db")() || b.engine.inspections("db") != 1 {
			b.Errorf("after a resynchronization and %d inspections: %+v", b.engine.inspections("db"), b.list.View().Containers["db"])
		}
		if err := b.list.Err(); err != nil {
			b.Errorf("a broken container that does not run causes the error %v", err)
		}
	})
}
