# Configuration of Zensical, which `make docs` runs.
site_name: Decoupled DiLoCo
site_description: Train one model on machines that are far apart, unequal and unreliable.
docs_dir: build/docs-source  # written by docs/generate.py
site_dir: build/docs
use_directory_urls: false  # the pages also open from the file system

theme:
  font: false  # no requests to other hosts
  icon:
    logo: lucide/network
  features: [content.code.copy, navigation.footer, navigation.sections, navigation.tabs, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: lucide/moon, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: lucide/sun, name: Switch to light mode}
extra_css: [site.css]

markdown_extensions:
  - admonition
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true, toc_depth: 3}

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [tests/path]  # the package under its import name; nothing is imported
          options:
            heading_level: 3
            members_order: source
            separate_signature: true
            show_bases: false
            show_root_full_path: false
            show_root_heading: true
            show_source: false
            docstring_section_style: list
            docstring_options: {warn_missing_types: false}

nav:
  - Home: index.md
  - Train:
      - Get started:
          - train/first-run.md
          - train/trainers.md
          - train/training-loop.md
          - train/step-loop.md
          - train/compatibility.md
          - train/fine-tuning.md
          - train/two-machines.md
          - train/pretraining.md
      - Go further:
          - train/running.md
          - train/run-length.md
          - train/gpus.md
          - train/gpu-report.md
          - train/mesh.md
          - train/sites.md
          - train/dashboard.md
          - train/troubleshooting.md
  - Operate:
      - Deploy:
          - operate/plan.md
          - operate/networking.md
          - operate/compose.md
          - operate/kubernetes.md
          - operate/slurm.md
          - Security: repository/SECURITY.md
      - Keep it running:
          - operate/monitoring.md
          - operate/failures.md
          - operate/recovery.md
          - operate/upgrade.md
  - Method:
      - Study it:
          - method/overview.md
          - method/merge.md
          - method/departures.md
          - method/results.md
          - method/performance.md
      - Change it:
          - method/extending.md
          - method/lab.md
          - method/design.md
          - method/data.md
          - repository/CONTRIBUTING.md
  - Reference:
      - reference/api.md
      - reference/cli.md
      - reference/redis.md
      - reference/protocol.md
      - reference/glossary.md
      - repository/examples/README.md
      - repository/CHANGELOG.md
