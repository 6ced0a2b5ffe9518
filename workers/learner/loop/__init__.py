"""What a script for one machine needs on several: own random numbers, a schedule by the run, and a clean stop."""
