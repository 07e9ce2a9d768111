"""This package moves bytes between MPI ranks. It knows no agents, graphs or compressors.

`mpi` starts MPI. `fragments.Lane` posts the messages of a `Courier`, a `Channel` and a `Mailbox`, and the thread of
`progress` keeps them moving. The `watchdog` ends a job in which a rank no longer answers. `status` reports to the launcher.
"""
