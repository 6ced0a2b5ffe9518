# Source this on the other machine. It makes an environment on top of the present one, and enters a copy of the source.
kit=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
work=$(mktemp --directory)
python3 -m venv --without-pip "$work/.venv"
packages=$work/.venv/lib/python3.12/site-packages
python3 -c 'import site; print(*site.getsitepackages(), "import isles_stand_ins", sep="\n")' >"$packages/kit.pth"
cp "$kit/isles_stand_ins.py" "$packages"
. "$work/.venv/bin/activate"
python -m pip install --quiet --no-index --no-deps --ignore-installed --ignore-requires-python "$kit"/wheels/*.whl
# The machine may have an older pytest, and pytest-benchmark, whose warning under `-n` would be an error.
export PYTEST_ADDOPTS="-o minversion=9 -p no:benchmark"
tar --extract --file="$kit/source.tar.gz" --directory="$work"
cd "$work"
