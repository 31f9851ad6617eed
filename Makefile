# Each target is one line that calls a script.
.PHONY: help build plugin release push licenses install lint vulncheck test test-unit test-host test-e2e test-vm test-long test-release fuzz bench bench-scale demo demo-down lab clean

help: ## list the targets
	@sed -n 's/^\([a-z0-9-]*\):.*## /\1\t/p' Makefile | expand -t 14

build: ## build the static binary, build/isthmus
	@scripts/build

plugin: ## build the managed plugin in build/plugin, for docker plugin create
	@scripts/plugin

release: ## build the archives and packages in build/release; ARCHS=amd64 selects architectures
	@scripts/release $(ARCHS)

push: ## build the plugins and push them to a registry: make push REF=REGISTRY/isthmus
	@scripts/push "$(REF)"

licenses: ## update the license texts that isthmus licenses prints
	@go run ./scripts/licenses plugin/cli/licenses.txt

install: ## install the Debian packages for the demo and the lab; each test tier installs its own
	@scripts/install lab

lint: ## check formatting, vet, staticcheck and the import rules
	@scripts/lint

vulncheck: ## check the code of the binary against the Go vulnerability database; needs internet access
	@scripts/vulncheck

test: ## run the tiers unit and host, including each mode on real engines; ALSO='TIER...' adds tiers; needs root
	@scripts/test unit host $(ALSO)

test-unit: ## run the tests that need only Go; RACE=1 adds the race detector
	@scripts/test unit

test-host: ## test the kernel code, the status page, and each mode on two simulated hosts; needs root
	@scripts/test host

test-e2e: ## run the end-to-end tests with real engines on simulated hosts; scripts/test help lists the parameters; needs root
	@scripts/test e2e

test-vm: ## run the kernel-dependent tests in emulated machines; KERNEL selects the machine; needs root
	@scripts/test vm

test-long: ## run the soak tests, the long simulations and the fuzz targets, and check the guaranteed times; needs root
	@scripts/test long

test-release: ## test the files of make release, and the upgrades to this commit; needs root
	@scripts/test release

fuzz: ## run each fuzz target for ten seconds, or for a given time: make fuzz TIME=2m
	@scripts/fuzz $(TIME)

bench: ## compare isthmus with host networking and Docker's own drivers
	@scripts/bench

bench-scale: ## measure the cost of a lease, a network and a leader change in clusters of 10, 100 and 1,000 hosts
	@go run ./e2e/scale

demo: ## start three hosts, install the plugin from a registry, and create one network
	@scripts/demo up

demo-down: ## stop and remove the demo
	@scripts/demo down

lab: ## show how to start simulated hosts for experiments
	@scripts/lab help

clean: ## remove the build directory
	@rm -rf build
