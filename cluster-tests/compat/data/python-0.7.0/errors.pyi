"""The exceptions of the package."""


class Error(Exception):
    """The base of the other exceptions. Raised itself for other refusals and failures."""


class Fenced(Error):
    """Another process has taken this worker or journal over. Exit, and do not resume."""


class RolledBack(Error):
    """The job has gone back to a checkpoint, or was stopped. Resume the worker."""


class Rewound(RolledBack):
    """Confirmed bytes were discarded. Retract what you have read from the offset `position`
    on, and go on at `cursor`."""

    position: int
    cursor: str


class Released(Error):
    """The worker has released the bytes to read. The rest begins at the offset `position`,
    and `cursor` goes on there."""

    position: int
    cursor: str


class FileChanged(Error):
    """A file has changed during `checkpoint`. Pause its writer, and repeat the call."""


class Unavailable(Error):
    """The cluster cannot be reached, or has no quorum. The call has changed nothing."""


class OutcomeUnknown(Error):
    """The call got no answer in time. It may have taken effect, or may still do so."""


class NotPermitted(Error):
    """The client's certificate lacks the role for this call."""


class Timeout(Error, TimeoutError):
    """The `timeout` of a call that changes nothing has passed."""
