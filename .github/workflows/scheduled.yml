# Runs each test once for each engine, kernel and data path, with new random inputs every week. A test that has a long
# form runs only in that form; the tier long includes the unit tests. A release does not wait for this workflow.
name: scheduled
on:
  schedule:
    - cron: '23 2 * * 6'
  workflow_dispatch:

permissions:
  contents: read

jobs:
  tiers:
    strategy:
      fail-fast: false
      matrix:
        tier:
          - host
          - e2e PART=1/4 ROTATION=rest
          - e2e PART=2/4 ROTATION=rest
          - e2e PART=3/4 ROTATION=rest
          - e2e PART=4/4 ROTATION=rest
          - e2e ENGINE=moby
          - e2e FAST=off
          - vm PART=1/3
          - vm PART=2/3
          - vm PART=3/3
          - vm KERNEL=trixie
          - vm KERNEL=sid
          - vm KERNEL=bullseye
          - vm KERNEL=arm64
          - vm KERNEL=armv7
          - long PART=1/5
          - long PART=2/5
          - long PART=3/5
          - long PART=4/5
          - long PART=5/5
          - release PART=1/2
          - release PART=2/2
    uses: ./.github/workflows/tier.yml
    with:
      tier: ${{ matrix.tier }}
      seed: ${{ github.run_id }}
      untuned: true
