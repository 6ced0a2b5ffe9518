"""Track the user's project: which files a script uses and writes, and which of them have been edited since.

A launcher puts `startup` on a script's path. That starts an `observer`, which records the `used_files` in a `journal`.
The next start compares them with the project to find `edits`. Under Compose and in a trial, the script runs in a
`working_directory`, which keeps its files apart from the project's.

Workers may share a directory. In each process, the `file_keeper` notes in `file_records` what it writes, and moves
what it would destroy of another's to the `replaced_files`.
"""
