# Runs one tier of scripts/test, or one part of it, for the other workflows. The tests run in a Debian container, so
# the runner contributes only its kernel and Docker.
name: tier
on:
  workflow_call:
    inputs:
      tier:
        description: The name of a tier with its parameters, such as "e2e PART=2/4"
        type: string
        required: true
      seed:
        description: The seed of the random inputs
        type: string
        default: '1'
      untuned:
        description: Runs Docker's programs with their own Go settings, which costs more CPU time but can expose their races
        type: boolean
        default: false

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          fetch-depth: 0 # tests build earlier commits
          persist-credentials: false
      - name: unload the AppArmor profiles, which would confine programs such as tcpdump in the container
        run: sudo aa-teardown || true # The command fails if a profile is already gone.
      - name: install micromamba, with which the tests install Traefik and Node.js
        if: startsWith(inputs.tier, 'e2e') || inputs.tier == 'lint'
        run: |
          "$CONDA/bin/conda" create --yes --prefix "$RUNNER_TEMP/micromamba" --override-channels --channel conda-forge micromamba
          sudo ln -s "$RUNNER_TEMP/micromamba/bin/micromamba" /usr/local/bin/
      - name: name the cache after the tier, without its parameters
        env:
          TIER: ${{ inputs.tier }}
        run: echo "CACHE=go-build-${TIER%% *}" >>"$GITHUB_ENV"
      - name: keep the compiled packages between runs
        uses: actions/cache@55cc8345863c7cc4c66a329aec7e433d2d1c52a9 # v6.1.0
        with:
          path: ${{ runner.temp }}/go-build
          key: ${{ env.CACHE }}-${{ hashFiles('go.sum', 'scripts/goenv') }}-${{ github.sha }}
          restore-keys: ${{ env.CACHE }}-${{ hashFiles('go.sum', 'scripts/goenv') }}-
      - name: run the tests
        env:
          TIER: ${{ inputs.tier }}
          ISTHMUS_SEED: ${{ inputs.seed }}
          ISTHMUS_BASE: ${{ github.event.pull_request.base.sha || github.event.before }}
          ISTHMUS_GOCACHE: ${{ runner.temp }}/go-build
          ISTHMUS_LAB_UNTUNED: ${{ inputs.untuned && '1' || '' }}
          RERUN: '1'
        run: |
          read -ra arguments <<<"$TIER"
          scripts/container scripts/test "${arguments[@]}"
