"""Write ratings.csv, with rows of user, item and rating, into a folder. This needs only Python.

python3 examples/project/make_data.py ~/ratings
"""

import random
import sys
from pathlib import Path

NUM_USERS = 2_000
NUM_ITEMS = 500
NUM_RATINGS = 200_000
NUM_TRAITS = 8
NOISE = 0.3


def main(folder: Path) -> None:
    random.seed(0)
    users, items = (
        [[random.gauss(0, 0.6) for _ in range(NUM_TRAITS)] for _ in range(n)] for n in (NUM_USERS, NUM_ITEMS)
    )
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "ratings.csv").open("w", encoding="ascii") as file:
        for _ in range(NUM_RATINGS):
            user, item = random.randrange(NUM_USERS), random.randrange(NUM_ITEMS)
            match = sum(taste * trait for taste, trait in zip(users[user], items[item], strict=True))
            file.write(f"{user},{item},{random.gauss(match, NOISE):.2f}\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
