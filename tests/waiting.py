"""The ranks of all tests sleep while they wait.

Ranks that only yield take the cores from the tests beside them, and get them back long after a message has arrived.
"""

SLEEPING_RANKS = {
    "OMPI_MCA_mpi_yield_when_idle": "1",
    "OMPI_MCA_threads_pthreads_yield_strategy": "nanosleep",
    "OMPI_MCA_threads_pthreads_nanosleep_time": "100000",
}
