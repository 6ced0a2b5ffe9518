"""Settings that select and interpret training data. Part of the `task` section; imports no tensor library."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from pydantic import BaseModel, ConfigDict, Field

HUB_PREFIX: Final = "hf://"
"""Marks the name of a repository on the Hugging Face Hub, so that it is never read as a local path."""

Text = Annotated[str, Field(max_length=4096)]


class DataSettings(BaseModel):
    """Where the data is and how its records become examples."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    data: Text = Field(default="", description="training data: a file, folder, glob or Hub dataset name")
    eval_data: Text = Field(
        default="", description="validation data; without it the data's validation split is used, or one is held out"
    )
    data_revision: Text = Field(default="", description="branch, tag or commit of a Hub dataset")
    eval_data_revision: Text = Field(default="", description="the same for validation data on the Hub")
    layout: Literal["auto", "text", "prompt_completion", "instruction", "messages", "sharegpt", "tokens"] = Field(
        default="auto", description="how records become examples; auto decides by the column names"
    )
    text_column: Text = Field(
        default="", description="column that holds the text or, with --layout, the messages or token IDs"
    )
    prompt_column: Text = Field(default="", description="column that holds the prompt or instruction")
    completion_column: Text = Field(default="", description="column that holds the completion or response")
    label_column: Text = Field(
        default="", description="column that holds the class of an image, or marks answers as good or bad; or none"
    )
    token_dtype: Literal["uint16", "uint32"] = Field(default="uint16", description="integer type of .bin token files")
    chat_template: Text = Field(
        default="", description="file with a Jinja chat template that replaces the model's; compared by digest"
    )
    data_version: Annotated[int, Field(ge=1, le=2)] = Field(
        default=2, description="version of the rules that turn records into examples; a stored run keeps its own"
    )
