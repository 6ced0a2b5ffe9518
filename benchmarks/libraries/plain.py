"""Turn an example back into its library's ordinary script. The table holds every line in which the two differ."""

import re
from typing import Final

REPLACEMENTS: Final = {
    r"from isles\b.*\n": "",
    r" +callbacks=\[IslesCallback\(\)\],\n": "",
    r"with Learner\(.*:": "if True:",
    r"sampler = LeasedSampler.*": "loader = DataLoader(paths, BATCH_SIZE, shuffle=True, collate_fn=load_images)",
    r"sampler\.batches\(.*:": "(batch for _ in range(EPOCHS) for batch in loader):",
    r" +sampler\.step\(.*\n": "",
    r"Path\(output_dir, learner\.name\)": "output_dir",
}


def without_isles(script: str) -> str:
    for pattern, replacement in REPLACEMENTS.items():
        script = re.sub(pattern, replacement, script)
    return script
