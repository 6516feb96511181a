"""Prints cron_times.txt, with the times that cronsim finds. Run it again if one of the zones changes its rules.

pip install cronsim && python3 cron_times.py > cron_times.txt
"""

from datetime import datetime
from itertools import groupby, takewhile
from zoneinfo import ZoneInfo

from cronsim import CronSim

# When a manual clock starts.
START = 1_800_001_000
END = START + 366 * 86_400
ZONES = ["Europe/Berlin", "America/New_York", "America/Santiago", "Australia/Lord_Howe"]
SCHEDULES = [
    "30 2 * * *",
    "0 0 * * *",
    "30,45 23 * * 6",
    "0 22 * * 1-5",
    "15,45 1-3 * * sun",
    "*/30 0-3 * * 0",
    "0 * 1-7 4,9-11 *",
    "0 3 1,15 * 5",
    "0 12 */2 * 1",
    "0 0 L * *",
]


def minutes(schedule: str, zone: str) -> list[int]:
    """The last time before the start, and all times of a year, in minutes since the Unix epoch."""
    found = CronSim(schedule, datetime.fromtimestamp(START - 200 * 86_400, ZoneInfo(zone)))
    times = sorted(set(takewhile(lambda time: time < END, (int(time.timestamp()) for time in found))))
    earlier = sum(time <= START for time in times)
    return [time // 60 for time in times[earlier - 1 :]]


print("# zone|schedule|the minutes from each time to the next, beginning at the Unix epoch; AxB is A, B times")
for zone in ZONES:
    for schedule in SCHEDULES:
        times = minutes(schedule, zone)
        steps = groupby(later - earlier for earlier, later in zip([0, *times], times))
        words = (f"{step}x{len(list(same))}".removesuffix("x1") for step, same in steps)
        print(f"{zone}|{schedule}|{' '.join(words)}")
