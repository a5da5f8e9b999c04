import os
from urllib.request import urlopen

from flask import Flask

app = Flask(__name__)


@app.get("/")
def page():
    with urlopen(os.environ["BACKEND"]) as response:
        return f"<p>{response.read().decode()}</p>"
