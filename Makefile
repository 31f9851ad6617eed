# A menu: every target is one line that calls a script.
.PHONY: help build plugin release push licenses install lint test test-all test-unit test-race test-kernel test-page test-e2e test-modes test-stock test-machine test-engines test-kernels test-release test-upgrade soak nightly bench bench-scale demo demo-down lab clean

help: ## this list
	@sed -n 's/^\([a-z0-9-]*\):.*## /\1\t/p' Makefile | expand -t 14

build: ## the static binary, build/isthmus
	@scripts/build

plugin: ## the managed plugin, build/plugin, for docker plugin create
	@scripts/plugin

release: ## what people install, for each architecture, in build/release
	@scripts/release

push: ## the plugins to a registry, that for this machine first: make push REF=REGISTRY/isthmus
	@scripts/push "$(REF)"

licenses: ## the licences of all that the program is linked from, which isthmus licenses prints
	@go run ./scripts/licenses plugin/cli/licenses.txt

install: ## the Debian packages for the demo and the lab; each test tier installs its own
	@scripts/install lab

lint: ## formatting, vet, staticcheck, the import rule
	@scripts/lint

test: ## unit, race and kernel tests, and each mode on real engines; ALSO='TIER...' adds tiers; needs root
	@scripts/test default $(ALSO)

test-all: ## lint, and all tests that need no other release of Debian; needs root
	@scripts/test all

test-unit: ## the tests that need nothing but Go
	@scripts/test unit

test-race: ## those of packages with goroutines, under the race detector
	@scripts/test race

test-kernel: ## the kernel door, in network namespaces of its own; needs root
	@scripts/test kernel

test-page: ## the status page in Chromium, on a phone and on a desk
	@scripts/test page

test-e2e: ## real engines on several hosts made on this machine; needs root
	@scripts/test e2e

test-modes: ## each mode once on two of these hosts; needs root
	@scripts/test modes

test-stock: ## each mode of a LAN on a stock Debian kernel, in an emulated machine; needs root
	@scripts/test stock

test-machine: ## all that is about kernels there; needs root
	@scripts/test machine

test-kernels: ## the same on newer Debian kernels and engines
	@scripts/test kernels

test-engines: ## what depends on the engine, on engines 26, 28 and 29 and with Compose v5, fetched and built the first time
	@scripts/test engines

test-release: ## make release twice, and what it makes, also on emulated machines; needs root
	@scripts/test release

test-upgrade: ## three hosts from each release to this commit and back, under traffic; needs root
	@scripts/test upgrade

soak: ## ten minutes of faults on five hosts, and an hour of the fast path against the plain one; needs root
	@scripts/test soak twins

nightly: ## the simulation and the log under faults, at length
	@scripts/test nightly

bench: ## against the plain host path and Docker's own drivers, on the same engines
	@scripts/bench

bench-scale: ## what a lease, a network and a change of leader cost one of 10, 100 and 1,000 hosts
	@go run ./e2e/scale

demo: ## three hosts, the plugin from a registry, one network; stays up
	@scripts/demo up

demo-down: ## take the demo away
	@scripts/demo down

lab: ## hosts to play with: scripts/lab says how
	@scripts/lab help

clean: ## remove what was built
	@rm -rf build
