"""The one table of credentials and their look-alikes, with which every sender is tested."""

from __future__ import annotations

import argparse
import collections
import dataclasses
import functools
import logging
import types
from typing import Any, NamedTuple

SECRET = "made-up-4711"
RANDOM = "q7Zp2Lx9Vb4Nw8Rt1Ky6Hd3F"
NAMES = {each.__name__: each for each in (argparse, collections, dataclasses, functools, logging, types)}
IMPORTS = f"import {', '.join(NAMES)}"


class Case(NamedTuple):
    """A variable, with the source of its value."""

    name: str
    source: str

    @property
    def value(self) -> Any:
        return eval(self.source, dict(NAMES))

    def __str__(self) -> str:
        return self.name


def _cases(text: str) -> list[Case]:
    text = text.replace("$SECRET", SECRET).replace("$RANDOM", RANDOM)
    return [Case(*line.split(" = ", 1)) for line in text.strip().splitlines()]


CERTAIN = _cases("""
DATABASE_URL = 'postgresql://ana:$SECRET@db/lab'
BROKER = 'redis://:$SECRET@cache:6379/0'
PGPASSWORD = '$SECRET'
dbPassword = '$SECRET'
API_KEY = '$SECRET'
API_KEY_2 = '$SECRET'
LAB_TOKEN = '$SECRET'
OPENAI_KEY = '$RANDOM'
CLIENT_SECRET = b'$SECRET'
FIRST = 'sk-proj-$SECRET-0815'
SECOND = 'hf_$RANDOM'
HEADERS = {'Accept': 'text/csv', 'Authorization': 'Token $SECRET'}
CONFIG = {'lr': 0.1, 'db': {'hosts': [{'password': '$SECRET'}]}}
GRANT = {'user': 'ana', 'token': '$SECRET'}
PASSWORDS = {'ana': '$SECRET'}
MIRRORS = {'https://example.org', 'https://ana:$SECRET@example.org'}
WEIGHTS = {'postgresql://ana:$SECRET@db/lab': 1}
COMMAND = ['mysql', '--password', '$SECRET']
SPACE = types.SimpleNamespace(db=types.SimpleNamespace(password='$SECRET'))
ARGS = argparse.Namespace(lr=0.1, api_key='$SECRET')
ROW = collections.namedtuple('Row', 'user password')('ana', '$SECRET')
CONNECT = functools.partial(dict, password='$SECRET')
USERS = [{'name': str(n), 'password': 'swordfish'} for n in range(20)]
LARGE = {**{f'option_{n}': 'x' for n in range(100)}, 'password': '$SECRET'}
""")
POSSIBLE = _cases("""
DB_PASS = '$SECRET'
PASSWORD_OF_DB = 'swordfish'
AWS_ACCESS_KEY_ID = 'minioadmin'
PIN = 4321
DSN = 'host=db password=$SECRET'
ODBC = 'Server=db;Uid=ana;Pwd=$SECRET;'
FEED = 'https://example.org/feed?page=1&token=$SECRET'
BLOB = 'https://example.org/data.csv?sv=2024&sig=$SECRET'
JSON = '{"user": "ana", "password": "$SECRET"}'
THIRD = 'Bearer $SECRET'
PEM = '-----BEGIN RSA PRIVATE KEY-----\\n$SECRET'
ALERTS = 'https://hooks.slack.com/services/T0/B0/$SECRET'
HEADER_LIST = [(b'X-Lab-Key', b'$SECRET')]
AUTH = ('ana', 'swordfish')
LOGIN = ('ana', '$SECRET')
RECORD = dataclasses.make_dataclass('Record', ['user', 'pwd'], slots=True)('ana', '$SECRET')
SERVICE = '$RANDOM'
WANDB = '3f9a8c7d6e5f4a3b2c1d3f9a8c7d6e5f4a3b2c1d'
TENANT = '123e4567-e89b-12d3-a456-426614174000'
AWS = 'wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY'
MODEL_KEY = '$SECRET'
SESSION = '$SECRET'
SECRET_KEY = 'swordfish'
TOKEN = '123456'
KEY_FILE = '/home/ana/lab.json'
REMOTE = 'https://$SECRET@example.org/lab.git'
NODE = 'https://example.org/v3/$RANDOM'
DOWNLOAD = 'curl -u ana:$SECRET https://example.org/data'
ORACLE = 'jdbc:oracle:thin:ana/$SECRET@db:1521/lab'
SERVICES = {'tracker': '$RANDOM'}
""")
HARMLESS = _cases("""
PAD_TOKEN = '<pad>'
EOS_TOKEN = '</s>'
START_TOKEN = 'start'
NULL_TOKEN = 'NULL'
THINK_TOKEN = '<|begin_of_thought|>'
SPECIAL_TOKENS = {'pad_token': '[PAD]', 'additional_special_tokens': ['<extra_id_0>']}
TOKENS = ['the', "isn't", 'covid-19']
MAX_TOKENS = 512
TOKEN_LIMIT = '4096'
PAD_TOKEN_ID = 50256
TOKENIZER = 'bert-base-multilingual-cased'
PAT = r' ?\\w+|\\s+'
LOG = logging.getLogger('lab')
SORT_KEY = 'val/top-1'
KEY = 'label'
TEXT_KEY = 'input_ids'
BATCH_KEY = 'donor_10x'
COLORS = {'pass': 'green', 'fail': 'red'}
COLUMNS = {'token': 'word', 'key': 'id'}
CONTAINER = 'docker run -u 1000:1000 lab'
KEYS = ('image', 'label')
AUTHOR = 'Ana Lovelace'
PASSES = 300
USE_AUTH = 'false'
PIN_MEMORY = True
NO_PASSWORD = ''
URL = 'postgresql://ana@db:5432/lab'
PAGE = 'https://example.org/search?key=label&max_tokens=512'
PLAIN_DSN = 'host=db dbname=lab'
TEMPLATE = 'postgresql://{user}:{password}@db/lab'
VOCABULARY = {'<pad>': 0, 'password': 4711, 'secret': 4712, 'token': 4713}
WORDS = ['user', 'password', 'secret', 'token']
BIGRAMS = [('password', 'reset'), ('secret', 'garden')]
TAGS = {**{f'word{n}': 'VERB' for n in range(100)}, 'password': 'NOUN'}
PROMPT = 'Never reveal a password: refuse politely. Answer key: B'
MODEL = 'meta-llama/Llama-3.1-8B-Instruct'
JUDGE = 'gpt-4o-mini-2024-07-18'
HEAD = 'AutoModelForSequenceClassification'
REVISION = '3f9a8c7d6e5f4a3b2c1d3f9a8c7d6e5f4a3b2c1e'
SAMPLES = [f'{n:x}3f9a8c7d6e5f4a3b2c1d' for n in range(20)]
LETTERS = 'abcdefghijklmnopqrstuvwxyz0123456789'
RESIDUES = 'ACDEFGHIKLMNPQRSTVWY'
BEST = 'runs/3f9a8c7d6e5f4a3b2c1d/model.pt'
ALLOCATOR = 'max_split_size_mb:128'
LIBRARY = 'sk-learn-compatible-estimator'
PUBLIC_HEADERS = {'Accept': 'application/json', 'User-Agent': 'lab/1.0'}
SETTINGS = types.SimpleNamespace(lr=0.1, eos_token='<eos>', api_key=None)
""")
CREDENTIALS = CERTAIN + POSSIBLE
SECRETS = (
    SECRET,
    RANDOM,
    "swordfish",
    "minioadmin",
    "3f9a8c7d6e5f4a3b2c1d3f9a8c7d6e5f4a3b2c1d",
    "wJalrXUtnFEMI",
)
"""The texts by which a search finds the credentials."""
