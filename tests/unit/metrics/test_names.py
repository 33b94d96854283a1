"""The direction that the name of a metric implies."""

import pytest

from lakeshore.metrics.names import Goal, goal, key_of, ranked

LOWER = {
    "Keras": "loss mean_squared_error root_mean_squared_error mean_absolute_percentage_error msle logcosh "
    "mean_squared_logarithmic_error log_cosh_error binary_crossentropy sparse_categorical_crossentropy "
    "kl_divergence poisson hinge squared_hinge categorical_hinge huber false_positives false_negatives_1",
    "Lightning": "loss_step loss_epoch loss/dataloader_idx_0 MeanSquaredError BinaryCalibrationError "
    "WordErrorRate Perplexity",
    "Transformers": "wer cer perplexity mse",
    "XGBoost": "rmse rmsle mae mape mphe logloss error error@0.7 merror mlogloss poisson-nloglik "
    "gamma-nloglik cox-nloglik gamma-deviance tweedie-nloglik@1.5 aft-nloglik rmse-mean",
    "LightGBM": "l1 l2 huber poisson gamma_deviance tweedie binary_logloss binary_error multi_logloss "
    "multi_error cross_entropy cross_entropy_lambda kullback_leibler l2-mean",
    "scikit-learn": "log_loss brier_score brier_score_loss hamming_loss zero_one_loss max_error "
    "mean_pinball_loss davies_bouldin_score",
    "others": "RMSE fid_score dice_loss box_loss loss_cls d2_loss negative_log_likelihood "
    "negative_likelihood_ratio false_negative_rate",
}
HIGHER = {
    "Keras": "accuracy sparse_top_k_categorical_accuracy auc_1 precision recall true_positives "
    "true_negatives precision_at_recall sensitivity_at_specificity f1_score fbeta_score r2_score "
    "cosine_similarity mean_iou mean_io_u binary_io_u pearson_correlation concordance_correlation",
    "Lightning": "acc acc_step acc1 MulticlassAccuracy BinaryAUROC BinaryF1Score MulticlassJaccardIndex "
    "MatthewsCorrCoef CohenKappa PeakSignalNoiseRatio map_50",
    "Transformers": "f1 overall_f1 matthews_correlation pearson spearmanr exact_match rouge1 rougeLsum bleu "
    "sacrebleu combined_score mean_token_accuracy",
    "XGBoost": "auc aucpr ndcg ndcg@5- map map@10 interval-regression-accuracy auc-mean",
    "LightGBM": "ndcg@1 average_precision auc_mu r2",
    "scikit-learn": "score oob_score accuracy_score silhouette_score",
    "others": "valAcc F1 mean_reward episode_return miou mIoU IoU mAP metrics/mAP50-95(B) mrr mcc hits@10 "
    "neg_mse log_likelihood",
}
UNKNOWN = (
    "epoch lr learning_rate size lossless speed grad_norm runtime samples_per_second total_flos gen_len kl "
    "entropy elbo value result anomaly_score mean_fit_time mean_score_time std_test_score rank_test_score "
    "std_test_neg_log_loss test-rmse-std l2-stdv loss_scale loss_weight l2_norm reward_std accuracy_drop "
    "reward_loss acc_error neg_loss loss_neg neg_recall negative_f1 best_loss_epoch target_accuracy "
    "grad_acc_steps neg_error negative_class_error neg_val_loss"
)
PREFIXES = ["", "val_", "eval_", "train/", "test_", "mean_test_", "split0_test_"]
PREFIXES += ["validation_0-", "valid_1's ", "cv_agg's valid "]


def without_goal(names, expected):
    """Return the spellings of the names that have another goal: with each prefix, logged and captured."""
    keys = [prefix + name for name in names for prefix in PREFIXES]
    keys += [key_of(key) for key in keys if key.islower()]
    return [key for key in keys if goal(key) != expected]


@pytest.mark.slow
def test_every_scorer_of_scikit_learn_is_maximized():
    metrics = pytest.importorskip("sklearn.metrics")
    assert not without_goal(metrics.get_scorer_names(), Goal.HIGHER)


@pytest.mark.parametrize("library", LOWER)
def test_the_usual_names_of_libraries(library):
    assert not without_goal(LOWER[library].split(), Goal.LOWER)
    assert not without_goal(HIGHER[library].split(), Goal.HIGHER)


def test_an_unknown_or_contradictory_name_has_no_goal():
    assert not without_goal(UNKNOWN.split(), Goal.UNKNOWN)
    assert not any(map(goal, ["", "best_score", "1-acc", "-loss"]))


def test_the_name_of_a_setting_is_a_metric_only_after_a_part_of_the_data():
    assert not any(map(goal, ["gamma", "quantile", "fair", "pre"]))
    assert {goal(key) for key in ("valid_0_gamma", "valid_1's quantile", "training_fair")} == {Goal.LOWER}
    assert goal("validation_0-pre@5") == Goal.HIGHER


def test_validation_scores_come_first_and_counters_are_left_out():
    assert ranked(["epoch", "size", "acc", "global_step", "val_loss"]) == ["val_loss", "acc", "size"]


@pytest.mark.parametrize(
    "keys",
    [
        ["val_loss", "test_loss", "train_loss"],
        ["dev_f1", "test_accuracy", "loss"],
        ["Loss/Validation", "Accuracy/Test", "Loss/Train"],
        ["valacc", "testloss", "trainloss"],
        ["va_loss", "te_acc", "tr_loss"],
        ["evaluation_loss", "held-out error", "value_loss"],
        ["cv_score", "holdout_score", "cv_train_score"],
        ["train/val_loss", "eval_test_loss", "eval_train_loss"],
        ["oof_rmse", "test2_rmse", "latest_rmse"],
        ["validation_1-logloss", "validation_0-logloss"],
    ],
)
def test_unseen_data_ranks_before_the_training_data(keys):
    assert ranked(reversed(keys)) == keys
