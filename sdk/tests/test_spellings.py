"""The durations of spellings.json, and Python's own types for times, against the Python library."""

import json
import random
import tempfile
import unittest
from datetime import date, time, timedelta, timezone
from pathlib import Path
from unittest.mock import AsyncMock
from zoneinfo import ZoneInfo

from muster_agents import History, InvalidRequest, RetryLater
from muster_agents._client.rules import rule_request
from muster_agents._client.selection import filter_fields
from muster_agents._rest.schedules import declare, schedule_request
from muster_agents._rest.settings import read_env_file
from muster_agents._shared.charset import decode_text
from muster_agents._shared.values import milliseconds

TABLE = json.loads(Path(__file__).with_name("spellings.json").read_text(encoding="utf-8"))


def schedule(**options):
    return schedule_request("report", "Go", None, options)


class Spellings(unittest.IsolatedAsyncioTestCase):
    def test_a_duration_is_read_or_rejected_with_the_reason(self):
        places = [
            (lambda text: schedule(every=text)["every_ms"], InvalidRequest),
            (lambda text: rule_request({"every": text})["every_ms"], InvalidRequest),
            (lambda text: RetryLater(text).after_ms, ValueError),
        ]
        for row in [*TABLE["durations"], {"text": "90", "ms": 90_000}]:
            for read, error in places:
                with self.subTest(row):
                    if "ms" in row:
                        self.assertEqual(read(row["text"]), row["ms"])
                    else:
                        self.assertRaisesRegex(error, row["rejected"], read, row["text"])

    def test_a_random_text_is_a_duration_or_a_clear_error(self):
        dice = random.Random(1)
        for _ in range(3_000):
            text = "".join(dice.choices("0159.,: -PTMdhms²٣", k=dice.randrange(7)))
            try:
                self.assertGreaterEqual(milliseconds(text), 0)
            except ValueError as error:
                self.assertIn("is not a duration", str(error))

    def test_a_zone_may_be_an_object(self):
        east = timezone(timedelta(hours=2))
        for zone, name in [
            (ZoneInfo("Asia/Tokyo"), "Asia/Tokyo"),
            (timezone.utc, "UTC"),
            (east, "UTC+02:00"),
        ]:
            self.assertEqual(schedule(cron="@daily", timezone=zone)["time_zone"], name)
            self.assertEqual(
                rule_request({"every": "Day", "time_zone": zone}), {"every": "day", "time_zone": name}
            )

    def test_dates_and_timedeltas_are_read_as_meant(self):
        day = date(2031, 3, 1)
        hour = timedelta(hours=1)
        self.assertEqual(schedule(at=day, time_zone="UTC")["at"], "2031-03-01T00:00:00")
        self.assertRaisesRegex(InvalidRequest, "time_zone", schedule, at=day)
        self.assertRaisesRegex(InvalidRequest, "cron", schedule, at=time(9))
        self.assertRaisesRegex(
            InvalidRequest, "after: this date is not valid: a duration", schedule, after=day
        )
        request = schedule(every_ms=hour, deadline_ms=hour)
        self.assertEqual([request["every_ms"], request["task"]["deadline_ms"]], [3_600_000] * 2)
        fields = filter_fields({"created_before": day, "created_after": hour})
        self.assertEqual(fields, {"created_before": "2031-03-01", "created_after": "3600000ms"})

    def test_a_text_is_decoded_in_the_stated_charset(self):
        for row in TABLE["encodings"]:
            if row["text"] is not None:
                with self.subTest(row["name"]):
                    self.assertEqual(decode_text(bytes.fromhex(row["hex"]), row.get("charset")), row["text"])

    def test_a_file_in_an_unknown_charset_is_not_shown(self):
        for charset, shown in [
            ("windows-1252", "\nMenü\n"),
            ("hex", "not shown"),
            ("undefined", "not shown"),
        ]:
            file = {"type": "file", "media_type": "text/plain", "url": "data:,Men%FC", "charset": charset}
            [message] = History([{"role": "user", "text": "", "parts": [file]}]).openai()
            self.assertIn(shown, message["content"])

    def test_an_env_file_must_be_in_utf_8(self):
        with tempfile.TemporaryDirectory() as folder:
            path = Path(folder, ".env")
            for encoding in ("utf-8", "utf-8-sig"):
                path.write_text("MUSTER_WORKER_NAME=Büro", encoding)
                self.assertEqual(read_env_file(path), {"MUSTER_WORKER_NAME": "Büro"})
            for encoding in ("cp1252", "utf-16"):
                path.write_text("MUSTER_WORKER_NAME=Büro", encoding)
                self.assertRaisesRegex(InvalidRequest, "save it as UTF-8", read_env_file, path)

    async def test_the_warnings_about_a_declaration_are_logged(self):
        api = AsyncMock(**{"request.return_value": {"name": "daily", "warnings": ["It runs hourly."]}})
        with self.assertLogs("muster_agents") as logs:
            await declare(api, "/api/v1/schedules/daily", {})
        self.assertEqual(logs.output, ["WARNING:muster_agents:daily: It runs hourly."])
