from pathlib import Path

from celery import Celery

import counting

broker = Path("broker").read_text()
app = Celery(broker=broker, backend=broker)
add_one = app.task(counting.add_one)


@app.task
def adopt(ticket):
    with counting.locks.adopt(ticket) as held:
        return held.token


@app.task
@counting.locks.job("report", once_for="42")
def report(text):
    return text
