"""Harnesses and simulators shared by the tests."""
