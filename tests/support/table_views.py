"""Random notebooks that make views of tables and write through them, to compare with plain execution."""

import random
import warnings

SETUP = """
import warnings, types
import numpy as np, pandas as pd
warnings.simplefilter('ignore')

def make():
    return pd.DataFrame({
        'town': ['a', None, 'c', 'a', None, 'c'],
        'street': list('uvwxyz'),
        'age': [1, None, 3, 4, None, 6],
        'height': np.arange(6.0),
        'count': range(6),
        'day': pd.to_datetime(['2020-01-01', None, '2020-01-03'] * 2),
        'zoned': pd.date_range('2020', periods=6, tz='UTC'),
        'kind': pd.Categorical(['a', None, 'c'] * 2),
        'nullable': pd.array([1, None, 3] * 2),
        'text': pd.array(['a', None, 'c'] * 2, 'string[python]'),
        'arrow': pd.array(['a', None, 'c'] * 2, 'string[pyarrow]'),
    })

def write(value, row):
    '''Copy the first row of a table or an array over another one.'''
    if isinstance(value, pd.DataFrame):
        for place in range(value.shape[1]):
            value.iloc[row % len(value), place] = value.iloc[0, place]
    elif isinstance(value, pd.Series):
        value.iloc[row % len(value)] = value.iloc[0]
    elif not isinstance(value, np.ndarray) or value.flags.writeable:
        value[row % len(value)] = value[0]

def fill(value):
    if isinstance(value, pd.Series) and value.notna().any():
        value.fillna(value.dropna().iloc[-1], inplace=True)

def widen(value):
    '''Give a column of numbers another dtype, and with it other memory.'''
    if isinstance(value, pd.Series) and value.dtype == float:
        value.replace(value.dropna().iloc[0], '?', inplace=True)

def shorten(value):
    if isinstance(value, pd.Series) and value.notna().any():
        value.dropna(inplace=True)

def cut(value):
    return value if len(value) < 3 else getattr(value, 'iloc', value)[1:]

def shown(value):
    if isinstance(value, pd.DataFrame):
        return [shown(value.iloc[:, place]) for place in range(value.shape[1])]
    return f"{value.dtype} {list(map(str, np.asarray(value, object).flat))}"

grid = np.arange(12.0).reshape(6, 2)
words = np.array([list('ab'), list('cd'), list('ef')], object)
df = make()
x, y = df['town'], df['age']
items, box = [df['count']], types.SimpleNamespace(value=df[1:4])
"""
STATE = "[shown(each) for each in (df, grid, words, x, y, items[0], box.value)]"
_COLUMNS = ("town", "street", "age", "height", "count", "day", "zoned", "kind", "nullable", "text", "arrow")
_PLACES = ("x", "y", "items[0]", "box.value")
_VIEWS = (
    *["df[{column!r}]"] * 4,
    "df[{column!r}].values",
    "df[{column!r}].to_numpy()",
    "df[{column!r}][1:]",
    "df.loc[:, {column!r}]",
    "df[1:]",
    "df.iloc[::2]",
    "df.iloc[:, :2]",
    "df.iloc[:, :2].T",
    "df.head(3)",
    "df.copy(deep=False)",
    "pd.DataFrame(grid)",
    "pd.DataFrame(grid).T",
    "pd.DataFrame(words)",
    "pd.Series(words[:, 1])",
    "words[::-1]",
    "cut({other})",
)
_WRITES = (
    *["write({place}, {row})", "fill({place})"] * 2,
    "widen({place})",
    "shorten({place})",
    "write(df, {row})",
    "write(grid, {row})",
    "write(words, {row})",
    "df.loc[{row}, {column!r}] = df.loc[0, {column!r}]",
    "fill(df[{column!r}])",
    "widen(df[{column!r}])",
    "df[{column!r}] = df[{column!r}].copy()",
    "df['new {row}'] = {row}.5",
    "df['count'] /= 2",
    "df.copy()",
    "df = make()",
)


def cells(seed, n_cells, *, with_arrays=True):
    """Return the cells of a notebook that follow `SETUP`. `with_arrays`, they also take a column's array."""
    draw = random.Random(seed)
    columns = ["age", *draw.sample(_COLUMNS, 2)]  # with few, the statements are more likely to meet
    views = [view for view in _VIEWS if with_arrays or not view.endswith((".values", ".to_numpy()"))]

    def statement():
        place, other = draw.sample(_PLACES, 2)
        text = draw.choice(_WRITES) if draw.random() < 0.6 else "{place} = " + draw.choice(views)
        return text.format(place=place, other=other, column=draw.choice(columns), row=draw.randrange(1, 6))

    return ["\n".join(statement() for _ in range(draw.randint(1, 3))) for _ in range(n_cells)]


def run(code, namespace):
    """Run a cell in this process, and return the state of its variables."""
    with warnings.catch_warnings(action="ignore"):
        exec(code, namespace)
        return eval(STATE, namespace)


def plain_states(notebook):
    """Return the state after each cell in plain execution."""
    namespace = {"__name__": "__main__"}
    run(SETUP, namespace)
    return [run(code, namespace) for code in notebook]
