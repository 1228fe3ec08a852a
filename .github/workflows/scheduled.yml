name: Scheduled

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  # DilocoCallback wraps three private methods of the Trainer, which any release may change.
  transformers:
    name: transformers ${{ matrix.versions }}
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        # The oldest and the newest release that pyproject.toml allows.
        versions: ["==5.6.0", "<6"]
    env:
      # The default build of PyTorch includes several GB of CUDA libraries.
      PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: make test-transformers TRANSFORMERS='${{ matrix.versions }}'
