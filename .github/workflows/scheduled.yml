# Runs the tiers that are too long for each commit, with new random inputs every week. It also repeats the tiers of
# test.yml that have random inputs. A release does not wait for this workflow.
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
        tier: [
          unit, kernel, nightly, fuzz,
          e2e 1/4, e2e 2/4, e2e 3/4, e2e 4/4, kernel-path, diagnosis, times, twins, soak,
          compose, bridge, engines 1/2, engines 2/2, release, upgrade,
          links, stock, ipvlan, machine 1/2, machine 2/2, kernels 1/2, kernels 2/2, oldest, arm, hardened,
        ]
    uses: ./.github/workflows/tier.yml
    with:
      tier: ${{ matrix.tier }}
      seed: ${{ github.run_id }}
