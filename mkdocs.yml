# The manual as a searchable site. `make site` copies docs/ to docs_dir and runs Zensical, which reads this file.
site_name: isles
site_description: Train one PyTorch model on machines that are far apart and may fail at any moment.
docs_dir: build/manual
extra_css: [site.css]

theme:
  font: false # no request leaves the site
  icon: {logo: material/island}
  features: [content.code.copy, navigation.footer, navigation.sections, search.highlight]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, primary: teal, accent: teal}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, primary: teal, accent: teal}

markdown_extensions:
  - pymdownx.highlight: {pygments_lang_class: true} # for site.css
  - pymdownx.superfences
  - tables
  - toc:
      permalink: true
      toc_depth: 3
      slugify: {object: pymdownx.slugs.slugify, kwds: {case: lower}} # the anchors that GitHub gives

nav:
  - Home: README.md
  - Start:
      - installation.md
      - tutorial.md
      - repository/examples/README.md
      - when-to-use.md
      - platforms.md
  - Train:
      - guides/fine-tuning.md
      - guides/serving.md
      - guides/text-classification.md
      - guides/seq2seq.md
      - guides/data.md
      - guides/training-loop.md
      - guides/custom-task.md
      - guides/frameworks.md
      - guides/torchtitan.md
      - guides/trainer-fsdp.md
      - guides/gpus.md
      - guides/models.md
      - guides/tuning.md
      - guides/private-sites.md
      - guides/differential-privacy.md
  - Deploy:
      - guides/machines.md
      - guides/compose.md
      - guides/compose-project.md
      - guides/experiments.md
      - guides/regions.md
      - guides/deployment.md
      - guides/storage.md
      - guides/sizing.md
  - Operate:
      - guides/monitoring.md
      - guides/operations.md
      - guides/troubleshooting.md
      - upgrading.md
  - Concepts:
      - concepts/algorithm.md
      - concepts/architecture.md
      - concepts/security.md
      - benchmarks.md
      - glossary.md
  - Rules:
      - reference/sync-rules.md
      - reference/data.md
      - reference/tensors.md
      - reference/randomness.md
      - reference/gpus.md
      - reference/ranks.md
      - reference/loops.md
      - reference/signals.md
      - reference/machines.md
      - reference/operations.md
      - reference/storage.md
      - reference/monitoring.md
      - reference/resources.md
  - Reference:
      - reference/python.md
      - reference/commands.md
      - reference/settings.md
      - reference/events.md
      - reference/errors.md
      - reference/messages.md
  - Develop:
      - repository/CONTRIBUTING.md
      - repository/tests/README.md
      - testing.md
      - repository/CHANGELOG.md
