# Runs one tier of scripts/test, or one part of it, for the other workflows. The tests run in a Debian container, so
# the runner contributes only its kernel and Docker.
name: tier
on:
  workflow_call:
    inputs:
      tier:
        description: The name of a tier, optionally followed by a part, such as "core 2/4"
        type: string
        required: true
      seed:
        description: The seed of the random inputs
        type: string
        default: '1'

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@8e8c483db84b4bee98b60c0593521ed34d9990e8 # v6.0.1
        with:
          fetch-depth: 0 # tests build earlier commits
          persist-credentials: false
      - name: unload the AppArmor profiles, which would confine programs such as tcpdump in the container
        run: sudo aa-teardown || true # The command fails if a profile is already gone.
      - name: install micromamba, with which the tests install Traefik
        if: startsWith(inputs.tier, 'e2e') || startsWith(inputs.tier, 'engines')
        run: |
          "$CONDA/bin/conda" create --yes --prefix "$RUNNER_TEMP/micromamba" --override-channels --channel conda-forge micromamba
          sudo ln -s "$RUNNER_TEMP/micromamba/bin/micromamba" /usr/local/bin/
      - name: run the tests
        env:
          TIER: ${{ inputs.tier }}
          ISTHMUS_SEED: ${{ inputs.seed }}
          RERUN: '1'
        run: |
          read -r name part <<<"$TIER"
          PART=$part scripts/container scripts/test "$name"
