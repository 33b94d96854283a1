"""The private certificate authority of a control plane.

Other libraries read ``SSL_CERT_FILE``, and then trust no public authority. A worker therefore cannot use that
variable without breaking the downloads of its jobs.
"""

from __future__ import annotations

import os
import re
import ssl

from lakeshore.errors import DispatchError
from lakeshore.planes.http.access import certificates
from lakeshore.settings import CA_FILE, ca_file


def plane_certificates() -> ssl.SSLContext:
    """Return an SSL context that trusts LAKESHORE_CA_FILE in addition to the usual authorities.

    Raises
    ------
    ConfigError
        If the variable of another library does not name a certificate file.
    DispatchError
        If LAKESHORE_CA_FILE does not. A worker then exits, instead of waiting for the control plane.
    """
    context = certificates()
    if (file := ca_file()) is None:
        return context
    try:
        context.load_verify_locations(cafile=file)
    except OSError as exc:
        reason = "no certificate found" if isinstance(exc, ssl.SSLError) else exc.strerror
        raise DispatchError(
            f"{CA_FILE} must be the path of a certificate in PEM format, but {str(file)!r} cannot be loaded "
            f"({reason})."
        ) from None
    os.environ[CA_FILE] = str(file)  # later connections may be made from another directory
    return context


def fix_for_untrusted(reason: str) -> str:
    """Return the fix for a certificate that OpenSSL has rejected for `reason`."""
    # https://docs.python.org/3/library/ssl.html#ssl.create_default_context describes VERIFY_X509_STRICT.
    if re.search("key usage extension|Missing (Authority|Subject) Key|not marked critical", reason):
        return "Create the certificate again with that extension, which Python requires since version 3.13"
    fix = f"Set {CA_FILE} to the certificate of the CA that signed the server's certificate"
    file = ca_file()
    return fix if file is None else f"{fix}. The file {str(file)!r} does not contain it"
