"""whisper-tiny learns to transcribe short Banking77 queries (Casanueva et al.), which espeak-ng speaks quickly.

The encoder's 30 seconds are too slow on a CPU, so the trained model is cut to `SECONDS`. That alone raises its error
rate, and would inflate the gain. The starting point is therefore scored on the model as published.
"""

import csv
import io
import json
import random
import re
import subprocess
import wave
from pathlib import Path
from typing import Final

import numpy as np
from scipy.io import wavfile
from scipy.signal import resample_poly
from transformers import WhisperForConditionalGeneration, WhisperProcessor

EXAMPLE: Final = "whisper_seq2seq.py"
TRAINING_DATA: Final = "clips"
METRIC: Final = "Word error rate"
MODEL: Final = "openai/whisper-tiny"
NUM_TRAINING, NUM_HELD_OUT = 480, 100
SECONDS, SAMPLE_RATE, POSITIONS_PER_SECOND = 3, 16_000, 50
VOICES: Final = ("en-us", "en-gb-scotland", "en-029", "en-us+f3")
WORDS_PER_MINUTE: Final = 220


def words(text: str) -> list[str]:
    return re.findall(r"[a-z0-9']+", text.lower())


def speak(text: str, voice: str) -> np.ndarray:
    command = ["espeak-ng", "--stdout", "-v", voice, "-s", str(WORDS_PER_MINUTE)]
    output = subprocess.run(command, input=text.encode(), capture_output=True, check=True).stdout
    with wave.open(io.BytesIO(output)) as file:  # scipy warns that the header of a stream has no true length
        rate, samples = file.getframerate(), np.frombuffer(file.readframes(len(output)), np.int16)
    resampled: np.ndarray = resample_poly(samples.astype(np.float32), SAMPLE_RATE, rate)
    return resampled.clip(-(2**15), 2**15 - 1).astype(np.int16)


def write_clips(data: Path, folder: Path) -> list[tuple[str, str]]:
    """Speak different queries that fit into `SECONDS`, and return each file's name and text."""
    with data.open(encoding="utf-8", newline="") as file:
        queries = {tuple(words(text)): text.strip() for text, _ in list(csv.reader(file))[1:]}
    texts = [text for key, text in queries.items() if len(key) <= 10 and re.fullmatch(r"[A-Za-z' ,.?]+", text)]
    random.Random(0).shuffle(texts)
    rows: list[tuple[str, str]] = []
    while len(rows) < NUM_TRAINING + NUM_HELD_OUT:
        text = texts.pop()
        if len(samples := speak(text, VOICES[len(rows) % len(VOICES)])) <= SECONDS * SAMPLE_RATE:
            rows.append((f"{len(rows)}.wav", " " + text))  # Whisper's transcripts begin with a space
            wavfile.write(folder / rows[-1][0], SAMPLE_RATE, samples)
    return rows


def prepare(data: Path, folder: Path) -> str:
    """Write the inputs, and return the model to score as the starting point."""
    clips = folder / TRAINING_DATA
    clips.mkdir(exist_ok=True)
    rows = write_clips(data, clips)
    with (clips / "metadata.csv").open("w", encoding="utf-8", newline="") as file:
        csv.writer(file).writerows([("file_name", "text"), *rows[:NUM_TRAINING]])
    (folder / "held_out.json").write_text(json.dumps(rows[NUM_TRAINING:]), encoding="utf-8")
    model = WhisperForConditionalGeneration.from_pretrained(MODEL)
    model.config.max_source_positions = SECONDS * POSITIONS_PER_SECOND
    positions = model.model.encoder.embed_positions.weight
    positions.data = positions.data[: model.config.max_source_positions].clone()
    model.save_pretrained(folder / "model")
    processor = WhisperProcessor.from_pretrained(MODEL)
    extractor = type(processor.feature_extractor)(chunk_length=SECONDS)
    WhisperProcessor(extractor, processor.tokenizer).save_pretrained(folder / "model")
    return MODEL


def edit_distance(first: list[str], second: list[str]) -> int:
    row = list(range(len(second) + 1))
    for number, word in enumerate(first, 1):
        above, row = row, [number]
        for column, other in enumerate(second):
            row.append(min(above[column] + (word != other), above[column + 1] + 1, row[column] + 1))
    return row[-1]


def score(saved: Path | str, folder: Path) -> float:
    """Return the word error rate of greedy decoding on the held-out clips, without case and punctuation."""
    rows = json.loads((folder / "held_out.json").read_text(encoding="utf-8"))
    model, processor = WhisperForConditionalGeneration.from_pretrained(saved), WhisperProcessor.from_pretrained(saved)
    num_errors = 0
    for start in range(0, len(rows), 10):
        names, texts = zip(*rows[start : start + 10], strict=True)
        clips = [wavfile.read(folder / TRAINING_DATA / name)[1] / 2**15 for name in names]
        features = processor.feature_extractor(clips, sampling_rate=SAMPLE_RATE, return_tensors="pt").input_features
        tokens = model.generate(features, language="en", task="transcribe", max_new_tokens=20)
        heard = processor.batch_decode(tokens, skip_special_tokens=True)
        num_errors += sum(map(edit_distance, map(words, texts), map(words, heard), strict=True))
    return num_errors / sum(len(words(text)) for _, text in rows)
