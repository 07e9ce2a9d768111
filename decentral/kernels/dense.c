/* The inner loops of decentral: random words, the quantizer, neighborhood sums, gradients of linear models.
 *
 * Every function has a NumPy twin that gives the same bits (gradients of linear models: the same to rounding), so
 * nothing here may contract, reassociate or approximate: compile with -ffp-contract=off and never with -ffast-math.
 * Arguments are contiguous buffers of a checked type and shape; a wrong one raises ValueError. The GIL is released.
 *
 * Each job has a header, dense_*.h. A header includes itself twice, with REAL = float and double, for the functions that
 * exist for both. Each FUNCTION says what it takes from Python; its arrays are described where its NumPy twin is.
 */

/* Nobody reads the flags; floor becomes an instruction. Loops that begin anywhere cost the encoder up to 6 %. */
#pragma GCC optimize("no-trapping-math", "align-functions=64", "align-loops=32")
#include "buffers.h"
#include "exponential.h"
#include "philox.h"
#include "threads.h"

/* The order matters: a part may use those above it. */
#include "dense_shared.h"
#include "dense_random.h"
#include "dense_finite.h"
#include "dense_quantize.h"
#include "dense_mixing.h"
#include "dense_gradients.h"
#include "dense_losses.h"

static PyMethodDef methods[] = {
    METHOD(use_threads), METHOD(words), METHOD(halves), METHOD(sample_batches), METHOD(all_finite), METHOD(copy_finite),
    METHOD(quantize_encode), METHOD(quantize_decode), METHOD(quantize_advance), METHOD(total), METHOD(disagreement), METHOD(mix),
    METHOD(blend), METHOD(glm_widest), METHOD(glm_entries), METHOD(glm_coefficients), METHOD(glm_combine), METHOD(glm_estimate),
    METHOD(softmax_errors), METHOD(logistic), METHOD(glm_evaluate), METHOD(glm_gram),
    {NULL, NULL, 0, NULL}};

MODULE("decentral.kernels._dense", "Inner loops in C; NumPy twins stand where they are called.");

PyMODINIT_FUNC PyInit__dense(void) {
    select_philox();
    return PyModule_Create(&module);
}
