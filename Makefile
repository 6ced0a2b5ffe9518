# One command per chore; `make` alone lists them. Needs nothing but Python 3.15 with pip or ensurepip.
#
#   TORCH_SOURCE   where pip finds a build of torch for the CPU or for AMD GPUs:
#                  the address of a package index, or a folder of
#                  wheels. Without it pip's own settings decide, and on Linux
#                  a plain package index brings a download of 3 GB with CUDA 13.
#                  .venv remembers it, and another value replaces torch.
#   PYTHON         the interpreter that makes .venv; without it python3 or
#                  python3.15
#   RUN_DIR        run folder of `make demo`
#   UP_FLAGS       its further flags
#   TEST_FLAGS     further flags of pytest for test, long, gpu, check and soak
#   ONLY           a part of the name of the programs that `make bench` runs
#   BENCH_FLAGS    their flags, and those of `make bench-gpu`

.DEFAULT_GOAL := help
MAKEFLAGS += --no-print-directory
# The tests start hundreds of processes, which need not compile the same modules each.
unexport PYTHONDONTWRITEBYTECODE
# The programs that .ci/install-programs and .ci/install-soak-programs put there.
export PATH := $(PATH):$(CURDIR)/.tools/bin:$(CURDIR)/.soak-tools/bin

VENV := .venv
BIN := $(VENV)/bin
RUN_DIR ?= runs/demo
SOAK_RECORD := .pytest_cache/soak.txt
CPU_REPORT := build/cpu-report.txt
CANDIDATES := python3 python3.15
PACKAGES := brokers ops outer proto workers
BENCHMARKS = $(sort $(filter-out %/__init__.py benchmarks/gpu/%,$(wildcard benchmarks/*.py benchmarks/*/run.py)))

SOURCE_RECORD := $(VENV)/.torch-source
LAST_SOURCE := $(shell cat $(SOURCE_RECORD) 2>/dev/null)
SOURCE := $(or $(TORCH_SOURCE),$(LAST_SOURCE))
# A URL is an index beside the configured one, anything else a folder of wheels. Its build wins either way: pip ranks
# 2.16.0+cpu above 2.16.0.
TORCH_FLAGS = $(if $(SOURCE),$(if $(findstring ://,$(SOURCE)),--extra-index-url,--find-links) "$(SOURCE)")
ONLY_SOURCE = $(if $(findstring ://,$(SOURCE)),--index-url "$(SOURCE)",--no-index)
# Only wheels: compiling numpy or pyarrow would take an hour, and then probably fail.
PIP_INSTALL = $(BIN)/python -m pip install --only-binary :all: --disable-pip-version-check -c constraints.txt $(TORCH_FLAGS)
# A blank replaces the further places of pip's configuration. pip would ignore an empty value.
PIP_INSTALL_FROM_SOURCE = PIP_EXTRA_INDEX_URL=" " PIP_FIND_LINKS=" " $(PIP_INSTALL) $(ONLY_SOURCE) --no-deps

PYTEST = OMP_NUM_THREADS=$${OMP_NUM_THREADS:-1} $(BIN)/pytest
# Each file goes to one process, which makes its shared fixtures once, in the order of tests/cpu_seconds.txt.
PARALLEL := --dist loadfile --no-loadscope-reorder
# For exactly these marks, tests/support/speed.py collects only the files that have such tests.
TEST_MARKS := not soak and not long and not costly
LONG_MARKS := (long or costly) and not soak
# tests/gpu needs a pytest of its own. TEST_FLAGS may select nothing in one of the two, which then exits with 5.
NONE_SELECTED = $(if $(TEST_FLAGS),[ $$? = 5 ],false)

.PHONY: help install install-test setup demo test long long-cpu long-gpu test-costs gpu lint check types docs site soak bench bench-gpu clean switch-torch

help: ## list the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## /{printf "  make %-12s %s\n", $$1, $$2}' Makefile
	@sed -n '2,/^$$/s/^#//p' Makefile

install: $(VENV)/.installed-train ## make .venv and install only what the demo needs (TORCH_SOURCE=...)
	@:

install-test: $(VENV)/.installed-test ## make .venv and install only what the quick tests need (TORCH_SOURCE=...)
	@:

setup: $(VENV)/.installed-dev ## make .venv and install everything (TORCH_SOURCE=...)
	@:

demo: $(VENV)/.installed-train ## train the demo model on this machine, and print a sample of it
	@_ISLES_MAKE_DEMO=1 $(BIN)/isles up --run-dir $(RUN_DIR) --dashboard $(UP_FLAGS)

test: install-test ## the quick tests
	@$(PYTEST) -n auto $(PARALLEL) --durations=10 -m "$(TEST_MARKS)" $(TEST_FLAGS)

long: setup ## tests that are costly, download, or need the programs of .ci/install-programs
	@$(MAKE) --keep-going --jobs=2 long-cpu long-gpu

long-cpu:
	@$(PYTEST) -n 4 $(PARALLEL) --durations=30 -m "$(LONG_MARKS)" $(TEST_FLAGS) || $(NONE_SELECTED)

# It runs beside long-cpu, so its report is printed in one piece.
long-gpu:
	@report=$$($(PYTEST) tests/gpu --durations=10 $(TEST_FLAGS) 2>&1 || $(NONE_SELECTED)); status=$$?; \
	printf '\n%s\n' "$$report"; exit $$status

test-costs: setup ## run test and long, and record what the tests cost
	@mkdir -p $(dir $(CPU_REPORT)) && rm -f $(CPU_REPORT)
	@TEST_CPU_REPORT=$(CPU_REPORT) $(MAKE) --jobs=1 test long TEST_FLAGS= \
	  TEST_MARKS="not soak and not long" LONG_MARKS="long and not soak"
	@PYTHONPATH=tests $(BIN)/python -P -m support.cpu_time $(CPU_REPORT)
	@head -n 2 tests/cpu_seconds.txt; echo "$(CPU_REPORT) has the time of each test."

gpu: setup ## the tests of tests/gpu on this machine's real GPUs
	@$(BIN)/pytest tests/gpu --real-gpu $(TEST_FLAGS)

lint: setup types ## ruff on all code, mypy on the source
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy -p isles
	$(BIN)/mypy $(wildcard benchmarks examples docs/build_site.py scripts/*.py scripts/offline_kit)

check: lint ## lint, import contracts and the fast tests
	@$(PYTEST) -q -n 2 -m "not slow and not long and not soak" \
	  $(wildcard tests/unit tests/conformance tests/repo) $(TEST_FLAGS)

types: ## link the packages as isles.* for mypy and pyright
	@mkdir -p .types/isles
	@for file in isles/*.py; do ln -sfn ../../$$file .types/$$file; done
	@for package in $(PACKAGES); do ln -sfn ../../$$package .types/isles/$$package; done

docs: setup ## write the generated pages of docs/reference/
	@$(BIN)/python -P docs/generate.py

site: setup ## build the manual into site/; a broken link fails the build
	@$(BIN)/python -P docs/build_site.py

soak: setup ## the full-size tests: hours in all, and a second call resumes
	@status=0; .ci/install-soak-programs || status=1; \
	for folder in tests/gpu ""; do \
	  $(PYTEST) $$folder -m soak --timeout 3600 --resume=$(SOAK_RECORD) $(TEST_FLAGS) || $(NONE_SELECTED) || status=1; \
	done; echo "The outcomes are in $(SOAK_RECORD). Delete it to repeat the tests that have passed."; exit $$status

bench: $(VENV)/.installed-train ## run the programs in benchmarks/ (ONLY=..., BENCH_FLAGS=...)
	@set -- $(foreach program,$(BENCHMARKS),$(if $(findstring $(ONLY),$(program)),$(program))); \
	if [ $$# = 0 ]; then echo "no program in benchmarks/ has '$(ONLY)' in its name" >&2; exit 2; fi; \
	for program; do echo "== $$program"; $(BIN)/python -P "$$program" $(BENCH_FLAGS) || exit; done

bench-gpu: $(VENV)/.installed-train ## measure isles on this machine's GPU (BENCH_FLAGS=...)
	@$(BIN)/python -P benchmarks/gpu/run.py $(BENCH_FLAGS)

clean: ## remove .venv and everything that tools leave behind; runs/ stays
	rm -rf $(VENV) .cache .tools .soak-tools .types .mypy_cache .ruff_cache .pytest_cache .import_linter_cache .hypothesis build dist site *.egg-info

# A command that takes the arguments of `pip install`. uv keeps the torch that pip has taken from TORCH_SOURCE.
INSTALL = $(BIN)/python scripts/check_platform.py announce && $(if $(SOURCE),$(PIP_INSTALL) --no-compile torch &&) \
  install() { $(BIN)/python -m scripts.install "$$@" || $(PIP_INSTALL) --no-compile "$$@"; } && install

# Each stamp is newer than what it was made from, so that a second `make setup` does nothing at once.
$(VENV)/.installed-train: pyproject.toml constraints.txt | $(VENV)/bin/python
	@echo "installing isles and what training needs into $(VENV)"
	@$(INSTALL) -e '.[dashboard,relay,train]'
	@$(BIN)/python -P scripts/precompile.py
	@touch $@

$(VENV)/.installed-test: pyproject.toml constraints.txt | $(VENV)/bin/python
	@echo "installing isles and what the quick tests need into $(VENV)"
	@$(INSTALL) -e '.[test]'
	@touch $(VENV)/.installed-train $@

$(VENV)/.installed-dev: pyproject.toml constraints.txt | $(VENV)/bin/python
	@echo "installing isles, what training needs, and the tools into $(VENV)"
	@$(INSTALL) -e '.[bitsandbytes,cluster,dashboard,hf,lightning,opacus,plot,relay,tensorboard,train,trl,wandb,websocket,dev]'
	@$(BIN)/python -P scripts/precompile.py
	@touch $(VENV)/.installed-train $(VENV)/.installed-test $@

ifneq ($(SOURCE),$(LAST_SOURCE))
$(VENV)/.installed-train $(VENV)/.installed-test $(VENV)/.installed-dev: | switch-torch
endif

# Among several places, pip ignores one that lacks the pinned torch, so the source is first asked alone. If a working torch
# is to be replaced, that is a dry run: its dependencies are reinstalled with it, because those of two builds may
# overwrite each other. The URL may hold a password.
switch-torch: IS_INSTALLED = $(wildcard $(VENV)/.installed-train)
switch-torch: | $(VENV)/bin/python
	@set -e; if ! $(BIN)/python scripts/check_platform.py has-build; then \
	  $(BIN)/python scripts/check_platform.py announce; \
	  echo "installing torch from TORCH_SOURCE into $(VENV)"; \
	  $(PIP_INSTALL_FROM_SOURCE) $(if $(IS_INSTALLED),--dry-run --ignore-installed,--no-compile --force-reinstall) torch || { \
	    echo "pip cannot get the torch of constraints.txt from TORCH_SOURCE. Correct or unset it; see docs/guides/gpus.md." >&2; \
	    exit 2; \
	  }; \
	  $(if $(IS_INSTALLED),$(PIP_INSTALL) --force-reinstall torch;) \
	fi
	@umask 077; printf '%s\n' "$(SOURCE)" >$(SOURCE_RECORD)

$(VENV)/bin/python:
	@for python in $(if $(PYTHON),"$(PYTHON)",$(CANDIDATES)); do \
	  command -v "$$python" >/dev/null || continue; \
	  if reason=$$("$$python" scripts/check_platform.py 2>&1); then \
	    "$$python" -m venv $(VENV) >/dev/null 2>&1 && exit 0; \
	    "$$python" -m venv --without-pip $(VENV) && "$$python" -m pip --python $(BIN)/python install pip && exit 0; \
	    rm -rf $(VENV); \
	    echo "$$python cannot make $(VENV). It needs pip 22.3 or newer, or ensurepip (on Debian and Ubuntu: python3.15-venv)." >&2; \
	    exit 2; \
	  fi; \
	  first_reason=$${first_reason:-$$reason}; \
	done; \
	echo "$${first_reason:-isles needs Python 3.15, and found none of: $(or $(PYTHON),$(CANDIDATES)).}" >&2; \
	exit 2
